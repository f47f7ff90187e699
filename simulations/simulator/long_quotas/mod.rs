//! Daily quotas, with which no error heals by refill. Every node is compared key by key with one central count.

mod autoscaling;
mod bans;
mod caller_quotas;
mod conservative;
mod departures;
mod deploys;
mod large;
mod outages;
mod partitions;
mod plans;
mod refunds;
mod restarts;
mod snapshots;
mod stalled_joins;
mod warnings;

use std::{collections::BTreeMap, ops::Range, time::Duration};

use peerlimit::{Quota, gossip::EngineConfig};
use peerlimit_testkit::sim::{cluster::Cluster, network::Link, play_seeds};

/// A bucket with this quota regains its first permit after 864 s, so shorter tests compare exact counts.
const DAILY: Quota = Quota::per_day(100);
/// The scope of these tests. Nodes create it after they have become ready.
const PAID: &str = "paid";
/// The least number of addresses. A deploy uses a new one for each node.
const ADDRESSES: usize = 24;

const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// A cluster, and the central count of what it has admitted and refunded.
struct Service {
    cluster: Cluster,
    seed: u64,
    quota: Quota,
    /// The nodes that have the scope, oldest first.
    nodes: Vec<usize>,
    next_address: usize,
    used: BTreeMap<u64, u64>,
    /// The version of the snapshots that the nodes save.
    snapshot_version: u32,
}

impl Service {
    /// Starts `size` nodes, and waits until they count as established.
    fn new(seed: u64, size: usize, quota: Quota, tune: fn(&mut EngineConfig)) -> Self {
        let cluster = Cluster::new(seed, ADDRESSES.max(3 * size), quota, Link::LAN, tune);
        let mut service = Self {
            cluster,
            seed,
            quota,
            nodes: Vec::new(),
            next_address: 0,
            used: BTreeMap::new(),
            snapshot_version: 2,
        };
        for _ in 0..size {
            service.add_node();
        }
        service.run(secs(6));
        service
    }

    fn run(&mut self, time: Duration) {
        self.cluster.run_for(time);
    }

    /// Starts a node at a new address. It does not have the scope yet.
    fn start(&mut self) -> usize {
        let node = self.next_address;
        self.next_address += 1;
        self.cluster.seeds = self.cluster.running_nodes();
        self.cluster.start(node);
        node
    }

    fn await_ready(&mut self, node: usize) {
        self.cluster.run_until_true("the node is ready", secs(600), |cluster| cluster.serving().contains(&node));
    }

    fn create_scope(&mut self, node: usize) {
        self.cluster.create_scope(node, PAID, self.quota);
        self.nodes.push(node);
    }

    fn add_node(&mut self) -> usize {
        let node = self.start();
        self.await_ready(node);
        self.create_scope(node);
        node
    }

    fn remove_oldest(&mut self) {
        let node = self.nodes.remove(0);
        self.cluster.leave(node);
    }

    /// Replaces every node. `prepare` runs on each new node once it has the scope.
    fn deploy(&mut self, prepare: impl Fn(&mut Cluster, usize)) {
        for _ in 0..self.nodes.len() {
            let node = self.add_node();
            prepare(&mut self.cluster, node);
            self.run(millis(2_500));
            self.remove_oldest();
        }
        self.run(secs(5));
    }

    /// Requests `cost` permits of a key, and returns whether the node admits them.
    fn request(&mut self, node: usize, key: u64, cost: u64) -> bool {
        let allowed = self.cluster.spend(node, PAID, &key.to_string(), cost);
        *self.used.entry(key).or_default() += if allowed { cost } else { 0 };
        allowed
    }

    /// Requests `cost` permits of each key, 20,000 keys per second. All requests must pass.
    fn spend(&mut self, node: usize, keys: Range<u64>, cost: u64) {
        for key in keys {
            assert!(self.request(node, key, cost), "seed {}: node {node} refuses key {key}", self.seed);
            if key % 20 == 19 {
                self.run(millis(1));
            }
        }
    }

    fn refund(&mut self, node: usize, key: u64, permits: u64) {
        self.cluster.refund_in(node, PAID, &key.to_string(), permits);
        let used = self.used.entry(key).or_default();
        *used = used.saturating_sub(permits);
    }

    /// Describes each key on which a node disagrees with the central count.
    fn wrong_keys(&self) -> Vec<String> {
        let mut wrong = Vec::new();
        for (key, used) in &self.used {
            let right = self.quota.burst_size().saturating_sub(*used);
            let left = self.nodes.iter().map(|node| self.cluster.remaining_in(*node, PAID, &key.to_string()));
            let left: Vec<u64> = left.collect();
            if left.iter().any(|left| *left != right) {
                wrong.push(format!("key {key}: {left:?} left instead of {right}"));
            }
        }
        wrong
    }

    /// Panics unless every node agrees with the central count on every key.
    #[track_caller]
    fn check(&self) {
        let wrong = self.wrong_keys();
        let (seed, count, keys) = (self.seed, wrong.len(), self.used.len());
        assert!(wrong.is_empty(), "seed {seed}: {count} of {keys} keys are wrong: {:#?}", &wrong[..count.min(5)]);
    }

    fn partial_merges(&self) -> u64 {
        self.nodes.iter().map(|node| self.cluster.engine(*node).stats().partial_merges).sum()
    }
}

/// Gives each node a log of 2,000 cells.
fn small_log(config: &mut EngineConfig) {
    config.limits.max_cells = 2_000;
}

/// Runs a test with five seeds.
fn play(name: &str, test: impl Fn(u64) + Sync) {
    play_seeds(name, 5, |seed, _| test(seed));
}
