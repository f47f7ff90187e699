//! A cluster with one scope of any kind, and its callers.

use std::{sync::LazyLock, time::Duration};

use peerlimit::{
    Op,
    crdt::{DigestKey, RunId},
    gossip::owner_among,
};
use peerlimit_testkit::sim::cluster::EXACT;
use rand::{rngs::Xoshiro256PlusPlus, seq::IndexedRandom as _};

/// The quota of a key that gets a burst.
pub const QUOTA: u64 = 100;
pub const NODES: usize = 5;

pub static KEYS: LazyLock<Vec<String>> = LazyLock::new(|| (0..500).map(|key| key.to_string()).collect());

pub const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Ordinary,
    MostlyLocal,
    Exact,
    FailClosed,
}

/// The settings of a service.
#[derive(Clone, Copy, Debug)]
pub struct Case {
    pub nodes: usize,
    pub timeout: Duration,
    pub kind: Kind,
    /// The mean delay of the network, in one direction.
    pub delay: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    Join,
    /// A join in which discovery lists only the first node.
    JoinBySeed,
    /// Discovery begins to list the node.
    List,
    Leave,
    Crash,
    Pause,
    Resume,
    CutOff(Duration),
}

pub struct Answer {
    pub op: Op,
    pub node: usize,
    pub key: &'static str,
    pub allowed: bool,
    pub timed_out: bool,
    pub waited: Duration,
}

impl Case {
    /// Returns five nodes on a LAN, with the recommended timeout.
    pub const fn of(kind: Kind) -> Self {
        Self { nodes: NODES, timeout: millis(500), kind, delay: millis(1) }
    }
}

/// The nodes of a [`Case`], and as many more that can join. They are either engines or whole limiters.
pub trait Service {
    fn start(case: Case, seed: u64, quota: &str) -> Self;
    fn rng(&mut self) -> &mut Xoshiro256PlusPlus;
    fn run_for(&mut self, time: Duration);
    fn change(&mut self, node: usize, change: Change);

    /// Returns the nodes that have a process.
    fn running(&self) -> Vec<usize>;
    /// Returns the nodes that are ready, and neither paused nor leaving.
    fn serving(&self) -> Vec<usize>;
    fn is_paused(&self, node: usize) -> bool;
    fn run_of(&self, node: usize) -> RunId;
    fn count_on(&self, node: usize, key: &str) -> u64;
    fn owner_timeouts(&self) -> u64;

    fn call(&mut self, node: usize, key: &'static str, op: Op, permits: u64);
    fn request_together(&mut self, node: usize, requests: &[(&'static str, u64)]);
    fn has_open_calls(&self) -> bool;
    fn take_answers(&mut self) -> Vec<Answer>;

    fn request(&mut self, nodes: &[usize], key: &'static str, permits: u64) {
        let node = *nodes.choose(self.rng()).expect("a node serves");
        self.call(node, key, Op::Decide { keep: 0 }, permits);
    }

    /// Returns the first key that a node owns once all running nodes are ready.
    fn key_of(&self, node: usize) -> &'static str {
        let runs: Vec<_> = self.running().into_iter().map(|node| self.run_of(node)).collect();
        let hasher = DigestKey::PUBLIC.hasher(EXACT);
        let owner = |key: &str| owner_among(runs.iter().copied(), hasher.digest(key.as_bytes()));
        KEYS.iter().map(String::as_str).find(|key| owner(key) == Some(self.run_of(node))).expect("a key")
    }

    /// Returns the count of a key, on which all nodes must agree.
    fn count(&self, key: &str) -> u64 {
        let counts: Vec<u64> = self.serving().into_iter().map(|node| self.count_on(node, key)).collect();
        assert!(counts.iter().all(|count| *count == counts[0]), "key {key} has {counts:?}");
        counts[0]
    }
}
