//! A cluster with one scope of any kind, and its callers.

use std::{collections::BTreeMap, mem, sync::LazyLock, time::Duration};

use peerlimit::{Op, gossip::owner_among};
use peerlimit_testkit::sim::{
    cluster::{Cluster, EXACT, ExactRequest, Waiting},
    network::{Cut, Link},
};
use rand::seq::IndexedRandom as _;

/// The quota of a key that gets a burst.
pub const QUOTA: u64 = 100;
pub const NODES: usize = 5;
/// 2 March 2027, so that no window ends during a run.
const DATE: Duration = Duration::from_secs(1_803_945_700);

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

pub struct Service {
    case: Case,
    pub cluster: Cluster,
    /// The operations of an ordinary scope that were decided since the last call of `take_answers`.
    decided: Vec<Answer>,
    /// The operations that wait for an owner, by their tickets.
    ops: BTreeMap<u64, Op>,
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

impl Service {
    pub fn start(case: Case, seed: u64, quota: &str) -> Self {
        let link = Link::LAN.with_delay(case.delay);
        let mut cluster = Cluster::new(seed, 2 * case.nodes, quota.parse().expect("a quota"), link, |_| {});
        cluster.is_mostly_local = case.kind == Kind::MostlyLocal;
        cluster.waiting_for_owners = Waiting { timeout: case.timeout, refuses: case.kind == Kind::FailClosed };
        (0..2 * case.nodes).for_each(|node| cluster.set_date(node, DATE));
        cluster.seeds = (0..case.nodes).collect();
        (0..case.nodes).for_each(|node| cluster.start(node));
        cluster.run_for(millis(7_000));
        assert!(cluster.serving().len() == case.nodes && cluster.all_see_all());
        Self { case, cluster, decided: Vec::new(), ops: BTreeMap::new() }
    }

    /// Returns the first key that a node owns once all running nodes are ready.
    pub fn key_of(&self, node: usize) -> &'static str {
        let run = |node| self.cluster.engine(node).identity().run;
        let runs: Vec<_> = self.cluster.running_nodes().into_iter().map(run).collect();
        let owner = |key| owner_among(runs.iter().copied(), self.cluster.exact_digest(key));
        KEYS.iter().map(String::as_str).find(|key| owner(key) == Some(run(node))).expect("a key")
    }

    /// Returns the count of a key, on which all nodes must agree.
    pub fn count(&self, key: &str) -> u64 {
        let cluster = &self.cluster;
        let count = |node| cluster.count_of(node, EXACT, cluster.level_of(node, EXACT, key).0);
        let counts: Vec<u64> = cluster.serving().into_iter().map(count).collect();
        assert!(counts.iter().all(|count| *count == counts[0]), "{:?}: key {key} has {counts:?}", self.case);
        counts[0]
    }

    pub fn owner_timeouts(&self) -> u64 {
        self.cluster.running_nodes().into_iter().map(|node| self.cluster.engine(node).stats().owner_timeouts).sum()
    }

    pub fn cut_off(&mut self, node: usize, length: Duration) {
        let others = (0..self.case.nodes).filter(|other| *other != node).collect();
        let from = self.cluster.now;
        self.cluster.cuts.push(Cut { from, until: from + length, a: vec![node], b: others, one_way: false });
    }

    pub fn request_together(&mut self, node: usize, requests: &[(&'static str, u64)]) {
        let op = Op::Decide { keep: 0 };
        if self.case.kind == Kind::Ordinary {
            requests.iter().for_each(|(key, permits)| self.call(node, key, op, *permits));
        } else {
            self.ops.extend(self.cluster.call_together(node, requests).into_iter().map(|ticket| (ticket, op)));
        }
    }

    pub fn call(&mut self, node: usize, key: &'static str, op: Op, permits: u64) {
        if self.case.kind != Kind::Ordinary {
            self.ops.insert(self.cluster.call_for(node, None, key, op, permits), op);
            return;
        }
        let decision = self.cluster.on_terms(node, (EXACT, None, key), |terms, now| match op {
            Op::Refund => terms.refund(permits, || now),
            _ => terms.decide(permits, || now),
        });
        self.decided.push(Answer {
            op,
            node,
            key,
            allowed: decision.allowed,
            timed_out: false,
            waited: Duration::ZERO,
        });
    }

    pub fn request(&mut self, nodes: &[usize], key: &'static str, permits: u64) {
        let node = *nodes.choose(&mut self.cluster.rng).expect("a node serves");
        self.call(node, key, Op::Decide { keep: 0 }, permits);
    }

    pub fn take_answers(&mut self) -> Vec<Answer> {
        for ExactRequest { ticket, node, key, allowed, timed_out, waited, .. } in self.cluster.requests.drain(..) {
            let op = self.ops.remove(&ticket).expect("a call of this service");
            self.decided.push(Answer { op, node, key, allowed, timed_out, waited });
        }
        mem::take(&mut self.decided)
    }
}
