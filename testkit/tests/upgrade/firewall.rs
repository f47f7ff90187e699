//! A deploy that stalls, because a firewall drops TCP. The test needs root, `ip` and `iptables`.

use std::{process::Command, thread};

use nix::sched::{CloneFlags, unshare};
use peerlimit_testkit::scratch::Scratch;

use crate::{
    cluster::{Cluster, Group},
    process::{Node, Version},
};

fn run(line: &str) {
    let words: Vec<_> = line.split(' ').collect();
    assert!(Command::new(words[0]).args(&words[1..]).status().unwrap().success(), "{line} failed");
}

/// Starts a node of `new` beside nodes of `old`. These have started only just before it, so their age does not show that
/// they have the counts. Only their SWIM messages do.
fn stall_a_deploy(old: Version, new: Version) {
    unshare(CloneFlags::CLONE_NEWNET).expect("root may create a network namespace");
    run("ip link set lo up");
    let mut cluster = Cluster::start("hasty", old, false);
    let groups = ["exact", "shares"].map(|scope| Group { scope, name: "spent".to_owned(), keys: 96 });
    for group in &groups {
        assert_eq!(cluster.nodes[0].ask(&format!("decide {group} 100")), group.keys.to_string());
        cluster.record(group, 100);
    }
    cluster.await_counts();

    run("iptables -w -A INPUT -p tcp -j DROP");
    let newcomer = Node::start(new, &cluster.name, false, &cluster.nodes, None);
    assert_eq!(newcomer.stats()["members"], cluster.nodes.len() as u64 + 1);
    for group in groups {
        assert_eq!(newcomer.ask(&format!("remaining {group}")), "100 100", "the newcomer has got counts");
        for (turn, node) in cluster.nodes.iter().chain([&newcomer]).enumerate() {
            assert_eq!(node.ask(&format!("decide {group} 1")), "0", "{node} admits spent keys of {group:?}");
            let unused = Group { name: format!("unused-{turn}"), ..group };
            assert_eq!(node.ask(&format!("decide {unused} 100")), unused.keys.to_string(), "{node}");
        }
    }
}

/// Lets a waiting node of `saver` admit some requests and stop. A node of `other` then restores its file.
fn replace_a_waiting_node(saver: Version, other: Version) {
    unshare(CloneFlags::CLONE_NEWNET).expect("root may create a network namespace");
    run("ip link set lo up");
    let folder = Scratch::new();
    let file = folder.0.join("counts");
    let old = [Node::start(other, "hasty", false, &[], None)];
    run("iptables -w -A INPUT -p tcp -j DROP");
    let waiting = Node::start(saver, "hasty", false, &old, Some(&file));
    assert_eq!(waiting.ask("decide default ann 10 30"), "10");
    assert!(waiting.ask("problems").contains("NoCounts"));
    assert_eq!(waiting.ask("close"), "done");
    let restored = Node::start(other, "hasty", false, &[], Some(&file));
    assert_eq!(restored.ask("remaining default ann 10"), "70 70");
    assert_eq!(restored.ask("wait-for-counts"), "Waived", "the file must not pass for the counts of the cluster");
}

#[test]
fn released_node_opens_the_snapshot_of_a_waiting_node() {
    thread::spawn(|| replace_a_waiting_node(Version::Current, Version::Released)).join().unwrap();
}

#[test]
fn current_node_opens_the_snapshot_of_a_waiting_released_node() {
    thread::spawn(|| replace_a_waiting_node(Version::Released, Version::Current)).join().unwrap();
}

#[test]
fn node_without_the_counts_leaves_its_keys_to_released_nodes() {
    // Only this thread and its child processes enter the namespace, which ends with them.
    thread::spawn(|| stall_a_deploy(Version::Released, Version::Current)).join().unwrap();
}

#[test]
fn released_node_without_the_counts_leaves_its_keys_to_current_nodes() {
    thread::spawn(|| stall_a_deploy(Version::Current, Version::Released)).join().unwrap();
}
