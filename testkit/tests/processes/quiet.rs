//! A cluster without a fault logs no warning and shows no problem, with default settings.

use std::{
    fs,
    process::{Command, Stdio},
};

use peerlimit_testkit::scratch::Scratch;

use crate::node_process::{NODE, Node, eventually};

const LIMIT: u64 = 1_000_000;

struct Fleet {
    /// Oldest first.
    nodes: Vec<Node>,
    stopped: Vec<Node>,
    admitted: u64,
    folder: Scratch,
}

impl Fleet {
    fn list(&self) {
        let addrs: Vec<_> = self.nodes.iter().map(|node| node.addr.as_str()).collect();
        fs::write(self.folder.0.join("new"), addrs.join("\n")).unwrap();
        fs::rename(self.folder.0.join("new"), self.folder.0.join("peers")).unwrap();
    }

    /// Starts nodes at once, and then stops the oldest ones at once. The nodes that run meanwhile are under load.
    fn change(&mut self, starting: usize, stopping: usize) {
        let mut command = Command::new(NODE);
        command.args(["--secrets", "secret", "--peers-file", "peers", "--rate", &format!("{LIMIT} per calendar year")]);
        command.current_dir(&self.folder.0).env_remove("RUST_LOG").stderr(Stdio::piped());
        let mut new = self.under_load(|| {
            let mut new: Vec<_> = (0..starting).map(|_| Node::spawn(&mut command)).collect();
            new.iter_mut().for_each(|node| assert_eq!(node.ask("counts"), "counts Complete"));
            new
        });
        self.nodes.append(&mut new);
        // Until the next change, the list has the stopped nodes too, like a cached answer of DNS.
        self.list();
        let mut old: Vec<_> = self.nodes.drain(..stopping).collect();
        self.under_load(|| {
            old.iter_mut().for_each(Node::end_input);
            old.iter_mut().for_each(|node| assert!(node.wait().success()));
        });
        self.stopped.append(&mut old);
    }

    fn under_load<T>(&mut self, work: impl FnOnce() -> T) -> T {
        self.nodes.iter_mut().for_each(|node| node.offer("ann", 200, 1.0));
        let result = work();
        for node in &mut self.nodes {
            self.admitted += node.offered().admitted();
            assert_eq!(node.ask("problems"), "problems");
        }
        result
    }
}

#[test]
#[ignore = "takes five minutes"]
fn weekly_replacements_and_scaling_cause_no_warning() {
    let mut fleet = Fleet { nodes: Vec::new(), stopped: Vec::new(), admitted: 0, folder: Scratch::new() };
    fs::write(fleet.folder.0.join("secret"), "ab".repeat(32)).unwrap();
    fleet.list();
    fleet.change(1, 0);
    fleet.change(2, 0);
    (0..100).for_each(|_| fleet.change(1, 1));
    // The last pause outlasts the minute for which an address may be silent.
    for (starting, stopping, pauses) in [(17, 0, 6), (0, 17, 35)] {
        fleet.change(starting, stopping);
        (0..pauses).for_each(|_| fleet.change(0, 0));
    }
    for node in &mut fleet.nodes {
        eventually("the count is exact", || node.number("peek ann", "remaining") == LIMIT - fleet.admitted);
    }
    assert_eq!(fleet.nodes.iter().chain(&fleet.stopped).map(|node| node.logged("")).sum::<usize>(), 0);
}
