//! A cluster of processes on loopback must admit nearly as many requests as one central bucket.
//!
//! `PEERLIMIT_LOAD_SECONDS` sets how many seconds the load lasts; the default is 10.

use std::env;

use crate::node_process::{Load, Node, eventually};

const RATE: f64 = 100.0;
const BURST: f64 = 50.0;
/// Total requests per second across all nodes: ten times the quota, which keeps the bucket empty.
const OFFERED: u32 = 1000;

fn load_seconds() -> f64 {
    env::var("PEERLIMIT_LOAD_SECONDS").map_or(10.0, |text| text.parse().expect("PEERLIMIT_LOAD_SECONDS is a number"))
}

/// Starts `count` nodes that join through the first one, and waits until all are ready.
pub(crate) fn cluster(count: usize, settings: &[&str]) -> Vec<Node> {
    let settings = [settings, &["--discover-interval", "500ms"]].concat();
    let mut nodes = vec![Node::start(&settings)];
    for _ in 1..count {
        let peer = ["--peer", &nodes[0].addr];
        nodes.push(Node::start(&[&settings[..], &peer].concat()));
    }
    eventually("all nodes see each other", || nodes.iter_mut().all(|node| node.members().len() == count));
    for node in &mut nodes {
        assert_eq!(node.ask("ready"), "ready");
    }
    nodes
}

#[test]
fn five_processes_share_one_quota() {
    let count = 5;
    let mut nodes = cluster(count as usize, &["--rate", "100/s", "--burst", "50"]);
    for node in &mut nodes {
        node.offer("hot", OFFERED / count, load_seconds());
    }
    let mut load = Load::default();
    nodes.iter().for_each(|node| load.add(node.offered()));
    load.assert_like_one_bucket(&format!("{count} processes"), RATE, BURST, 0.01);
    // The nodes should report almost no excess admissions. A brief overshoot does not count, because the nodes make up
    // for it by refusing later requests.
    let counted: Vec<_> = nodes.iter_mut().map(Node::excess).collect();
    let most = 0.01 * load.admitted() as f64 + load.unnoticed();
    assert!(counted.iter().all(|count| *count as f64 <= most), "the nodes count an excess of {counted:?}");
}
