//! A deploy that stalls, because a firewall drops TCP. The test needs root, `ip` and `iptables`.

use std::{process::Command, thread, time::Duration};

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

fn stall_a_deploy() {
    unshare(CloneFlags::CLONE_NEWNET).expect("root may create a network namespace");
    run("ip link set lo up");
    let mut cluster = Cluster::start("hasty", Version::Released, false);
    let groups = ["exact", "shares"].map(|scope| Group { scope, name: "spent".to_owned(), keys: 96 });
    for group in &groups {
        assert_eq!(cluster.nodes[0].ask(&format!("decide {group} 100")), group.keys.to_string());
        cluster.record(group, 100);
    }
    cluster.await_counts();
    // A member is established for the nodes that start five seconds after it.
    thread::sleep(Duration::from_secs(5));

    run("iptables -w -A INPUT -p tcp -j DROP");
    let newcomer = Node::start(Version::Current, &cluster.name, false, &cluster.nodes, None);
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

/// Lets a waiting node admit some requests and stop. A released node then restores its file.
fn roll_back_a_waiting_node() {
    unshare(CloneFlags::CLONE_NEWNET).expect("root may create a network namespace");
    run("ip link set lo up");
    let folder = Scratch::new();
    let file = folder.0.join("counts");
    let old = [Node::start(Version::Released, "hasty", false, &[], None)];
    run("iptables -w -A INPUT -p tcp -j DROP");
    let waiting = Node::start(Version::Current, "hasty", false, &old, Some(&file));
    assert_eq!(waiting.ask("decide default ann 10 30"), "10");
    assert!(waiting.ask("problems").contains("NoCounts"));
    assert_eq!(waiting.ask("close"), "done");
    let restored = Node::start(Version::Released, "hasty", false, &[], Some(&file));
    assert_eq!(restored.ask("remaining default ann 10"), "70 70");
}

#[test]
fn released_node_opens_the_snapshot_of_a_waiting_node() {
    thread::spawn(roll_back_a_waiting_node).join().unwrap();
}

#[test]
fn node_without_the_counts_leaves_its_keys_to_released_nodes() {
    // Only this thread and its child processes enter the namespace, which ends with them.
    thread::spawn(stall_a_deploy).join().unwrap();
}
