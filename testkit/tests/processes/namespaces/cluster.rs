//! A cluster of processes on two hosts, with helpers that put it under load.

use std::{ops::Range, process::Stdio};

use super::host::{Host, required};
use crate::node_process::{Load, Node, eventually};

pub(crate) const RATE: f64 = 100.0;
pub(crate) const BURST: f64 = 50.0;
/// Time until an empty bucket is full, in seconds.
pub(crate) const REFILL: f64 = BURST / RATE;
/// Number of nodes on each of the two hosts.
pub(crate) const NODES: usize = 3;
/// Number of nodes on both hosts together.
pub(crate) const ALL: usize = 2 * NODES;

/// Requests per second per node, chosen so that the cluster gets four times its quota.
pub(crate) const ABOVE: u32 = 400 / ALL as u32;
/// Requests per second per node, chosen so that the cluster gets 78 % of its quota and should refuse nothing.
pub(crate) const BELOW: u32 = 78 / ALL as u32;

const KEY: &str = "hot";
/// Timeout for [`Cluster::offer_until`], in half-second rounds of load (about 30 s).
const MAX_ROUNDS: usize = 60;

/// Nodes on two hosts. Each node knows the addresses of all nodes from its arguments.
///
/// Fields are dropped in order: the nodes must end before their hosts.
pub(crate) struct Cluster {
    /// The nodes of the first host, followed by those of the second host.
    pub(crate) nodes: Vec<Node>,
    /// The names of the nodes. A restarted node gets a new name, so that tests can distinguish the new process from the
    /// old one.
    names: Vec<String>,
    pub(crate) hosts: [Host; 2],
}

impl Cluster {
    /// Starts a cluster, and waits until all nodes are ready and see each other.
    pub(crate) fn start() -> Self {
        let hosts = required(Host::pair());
        let names: Vec<_> = (0..ALL).map(|index| format!("{index}-0")).collect();
        let nodes = names.iter().enumerate().map(|(index, name)| start_node(&hosts, index, name)).collect();
        let mut cluster = Self { nodes, names, hosts };
        cluster.wait_until_complete();
        for node in &mut cluster.nodes {
            assert_eq!(node.ask("ready"), "ready");
        }
        cluster
    }

    /// Kills a node, and starts a new one at the same address. The argument `start` is a suffix for the new node's
    /// name, and must differ for each restart.
    pub(crate) fn restart(&mut self, index: usize, start: usize) {
        // The old process must free the address first.
        drop(self.nodes.remove(index));
        self.names[index] = format!("{index}-{start}");
        self.nodes.insert(index, start_node(&self.hosts, index, &self.names[index]));
    }

    /// Waits until all nodes see each other.
    pub(crate) fn wait_until_complete(&mut self) {
        eventually("all nodes see each other", || self.is_complete());
    }

    /// Returns whether all nodes see each other.
    pub(crate) fn is_complete(&mut self) -> bool {
        self.sees(0..ALL, 0..ALL)
    }

    /// Returns whether each node sees all nodes on its own host, and no others.
    pub(crate) fn is_split(&mut self) -> bool {
        self.sees(0..NODES, 0..NODES) && self.sees(NODES..ALL, NODES..ALL)
    }

    /// Returns whether each of the given nodes has exactly the expected member list.
    pub(crate) fn sees(&mut self, nodes: Range<usize>, members: Range<usize>) -> bool {
        let members = &self.names[members];
        self.nodes[nodes].iter_mut().all(|node| node.names() == members)
    }

    /// Returns the number of log lines that contain `words`, over all nodes.
    pub(crate) fn logged(&self, words: &str) -> usize {
        self.nodes.iter().map(|node| node.logged(words)).sum()
    }

    /// Sends `rate` requests per second to each node, and returns the results.
    pub(crate) fn offer(&mut self, rate: u32, seconds: f64) -> Loads {
        self.offer_to(ALL, rate, seconds)
    }

    /// Like [`Cluster::offer`], but only for the first `count` nodes.
    pub(crate) fn offer_to(&mut self, count: usize, rate: u32, seconds: f64) -> Loads {
        (0..count).for_each(|node| self.begin_offer(node, rate, seconds));
        let mut loads = Loads::default();
        (0..count).for_each(|node| loads.add(self.end_offer(node)));
        loads
    }

    /// Starts to send `rate` requests per second to one node. [`Cluster::end_offer`] waits until this load ends.
    pub(crate) fn begin_offer(&mut self, node: usize, rate: u32, seconds: f64) {
        self.nodes[node].offer(KEY, rate, seconds);
    }

    /// Waits for the load that [`Cluster::begin_offer`] started, and returns its results.
    pub(crate) fn end_offer(&mut self, node: usize) -> Loads {
        let mut loads = Loads::default();
        loads.0[node] = self.nodes[node].offered();
        loads
    }

    /// Like [`Cluster::offer`], but sends the load in rounds of half a second, until `condition` holds.
    pub(crate) fn offer_until(&mut self, what: &str, rate: u32, condition: impl FnMut(&mut Self) -> bool) -> Loads {
        self.offer_to_until(what, ALL, rate, condition)
    }

    /// Like [`Cluster::offer_until`], but only for the first `count` nodes.
    pub(crate) fn offer_to_until(
        &mut self,
        what: &str,
        count: usize,
        rate: u32,
        mut condition: impl FnMut(&mut Self) -> bool,
    ) -> Loads {
        let mut loads = Loads::default();
        for _ in 0..MAX_ROUNDS {
            loads.add(self.offer_to(count, rate, 0.5));
            if condition(self) {
                return loads;
            }
        }
        panic!("condition not met after {MAX_ROUNDS} rounds of load: {what}");
    }

    /// Waits until the buckets of all nodes are full.
    pub(crate) fn wait_until_full(&mut self) {
        let full = format!(" remaining={BURST} ");
        eventually("all buckets are full", || {
            self.nodes.iter_mut().all(|node| node.ask(&format!("peek {KEY}")).contains(&full))
        });
    }

    /// Sends four times as many requests as the quota allows. Once the burst is spent, the cluster must admit requests
    /// at the rate of the quota.
    pub(crate) fn assert_quota_is_kept(&mut self) {
        let load = self.offer(ABOVE, REFILL + 5.0).all();
        assert_whole_quota("the cluster", &load, 0.02);
    }
}

fn start_node(hosts: &[Host; 2], index: usize, name: &str) -> Node {
    // Nothing else runs in these namespaces, so fixed ports are free.
    let addr = |index: usize| format!("{}:{}", hosts[index / NODES].addr(), 7946 + index);
    let mut command = hosts[index / NODES].node();
    command.args(["--rate", "100/s", "--burst", "50", "--bind", &addr(index), "--discover-interval", "300ms"]);
    command.args(["--name", name, "--probe-interval", "300ms", "--suspicion-timeout", "600ms"]);
    command.args((0..ALL).flat_map(|peer| ["--peer".to_owned(), addr(peer)]));
    Node::spawn(command.env("RUST_LOG", "peerlimit=info").env("NO_COLOR", "1").stderr(Stdio::piped()))
}

/// The results of sending requests to the cluster, for each node.
#[derive(Clone, Default)]
pub(crate) struct Loads([Load; ALL]);

impl Loads {
    pub(crate) fn add(&mut self, more: Self) {
        for (load, more) in self.0.iter_mut().zip(more.0) {
            load.add(more);
        }
    }

    /// Returns the results of one node.
    pub(crate) fn of(&self, node: usize) -> Load {
        self.0[node].clone()
    }

    /// Returns two sums: the results of the first host's nodes, and those of the second host's nodes.
    pub(crate) fn sides(&self) -> [Load; 2] {
        [sum(&self.0[..NODES]), sum(&self.0[NODES..])]
    }

    pub(crate) fn all(&self) -> Load {
        sum(&self.0)
    }

    /// Checks that the nodes refused no request that a central bucket would have admitted.
    pub(crate) fn assert_no_wrong_refusals(&self, when: &str) {
        self.all().assert_no_wrong_refusals(when, RATE, BURST);
    }

    /// Checks that each side of a partition admitted one full quota. Requires a load above the quota on both sides.
    pub(crate) fn assert_one_quota_per_side(&self) {
        for (side, load) in self.sides().iter().enumerate() {
            assert_whole_quota(&format!("side {side}"), load, 0.05);
        }
        let all = self.all();
        let excess = all.excess(2.0 * RATE, 2.0 * BURST);
        assert!(excess <= all.unnoticed(), "both sides together exceeded twice the quota by {excess} permits");
    }
}

/// Checks that overloaded nodes admit requests at the quota's rate, within a relative `tolerance`. The rate is measured
/// after the initial burst.
fn assert_whole_quota(whose: &str, load: &Load, tolerance: f64) {
    let steady = load.clone().after(load.first_us() + (REFILL * 1e6) as u64);
    steady.assert_admitted(whose, steady.central(0.0, RATE, BURST), tolerance);
    load.assert_envelope(whose, RATE, BURST);
}

fn sum(loads: &[Load]) -> Load {
    let mut sum = Load::default();
    loads.iter().cloned().for_each(|load| sum.add(load));
    sum
}
