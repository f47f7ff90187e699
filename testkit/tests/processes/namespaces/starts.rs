//! Tests of starts in which a node could take itself for the first of a new cluster.

use std::{process::Stdio, thread, time::Duration};

use super::{
    host::{Host, required},
    switch::{Families, Switch},
};
use crate::node_process::{Node, eventually};

/// Starts a node whose only seed is the host 1.
fn start(host: &Host) -> Node {
    let mut command = host.node();
    command.args(["--bind", "0.0.0.0:7946", "--advertise-network", "10.78.0.0/16", "--peer", "10.78.1.1:7946"]);
    Node::spawn(command.args(["--rate", "1/d"]).stderr(Stdio::piped()))
}

fn start_with_counts(host: &Host) -> Node {
    let mut node = start(host);
    assert_eq!(node.ask("counts"), "counts Complete");
    node
}

fn admits_ann(node: &mut Node) -> bool {
    node.ask("check ann").contains("allowed=true")
}

#[test]
fn node_whose_first_packets_are_dropped_waits_for_the_counts() {
    let switch = required(Switch::start());
    let hosts = [1, 2].map(|number| switch.plug(number, Families::V4).unwrap());
    let mut old = start_with_counts(&hosts[0]);
    assert!(admits_ann(&mut old));
    hosts[0].cut();
    let mut new = start(&hosts[1]);
    assert_eq!(new.ask("ready"), "ready");
    new.send_command("counts");
    new.send_command("check ann");
    thread::sleep(Duration::from_secs(4));
    hosts[0].heal();
    assert_eq!(new.line(), "counts Complete");
    assert!(new.line().contains("allowed=false"));
}

#[test]
fn seed_that_lists_only_itself_gets_the_counts_back() {
    let switch = required(Switch::start());
    let hosts = [1, 2].map(|number| switch.plug(number, Families::V4).unwrap());
    let mut nodes = hosts.each_ref().map(start_with_counts);
    assert!(admits_ann(&mut nodes[0]));
    eventually("the nodes see each other", || nodes.iter_mut().all(|node| node.members().len() == 2));
    for (node, host) in nodes.iter_mut().zip(&hosts) {
        node.send_command("quit");
        assert!(node.wait().success());
        *node = start_with_counts(host);
    }
    assert!(!admits_ann(&mut nodes[1]));
}
