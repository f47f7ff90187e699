//! Two simple limiting rules for several nodes, for comparison with this library.
//!
//! Like the library, both rules use the generic cell rate algorithm. They differ only in how a node informs the other
//! nodes of its admissions. The comparison favours the simple rules: all clocks are exact, all nodes run from the
//! start, and the traffic for membership is counted only for the library.

use std::{collections::BTreeMap, time::Duration};

use peerlimit::Quota;
use rand::{RngExt, SeedableRng, rngs::Xoshiro256PlusPlus};

use crate::sim::{cluster::Traffic, network::Link};

/// A limiting rule: how nodes decide on requests, and how they inform each other of their admissions. Keys and nodes
/// are identified by numbers.
pub trait Rule {
    /// Simulates all events before `until`.
    fn run_until(&mut self, until: Duration);
    /// Returns whether `node` admits a request for one permit of `key` at the time `at`.
    fn decide(&mut self, at: Duration, node: usize, key: usize) -> bool;
    /// Returns the traffic that all nodes have sent so far.
    fn traffic(&self) -> Traffic;
}

/// Each node limits on its own, so each node admits the whole quota.
pub struct Alone {
    law: Law,
    /// One bucket for each node and key. Indexed by node, then by key.
    buckets: Vec<Vec<Bucket>>,
}

impl Alone {
    pub fn new(quota: Quota, nodes: usize, keys: usize) -> Self {
        Self { law: Law::new(quota), buckets: vec![vec![Bucket::default(); keys]; nodes] }
    }
}

impl Rule for Alone {
    fn run_until(&mut self, _until: Duration) {}

    fn decide(&mut self, at: Duration, node: usize, key: usize) -> bool {
        self.buckets[node][key].admit(self.law, at)
    }

    fn traffic(&self) -> Traffic {
        Traffic::default()
    }
}

/// Nodes exchange their admissions with random peers.
///
/// For each key, a node stores one cell for every node: the number of permits admitted there. Every 200 ms a node sends
/// all its cells to one random peer, which answers with its own cells. Without this answer, the excess over
/// `burst + rate * t` would be twice as large. The nodes would also refuse a tenth of the requests while the load is
/// below the quota.
///
/// When a node receives a cell, it compares the count with the last one that it received, and charges the increase to
/// its bucket. All nodes start together with all counts at zero, so no node is charged for admissions from before its
/// start.
pub struct OneRandomPeer {
    law: Law,
    link: Link,
    rng: Xoshiro256PlusPlus,
    nodes: Vec<Node>,
    /// Future events, sorted by time. Events at the same time are sorted by their sequence number.
    queue: BTreeMap<(Duration, u64), Event>,
    sequence: u64,
    traffic: Traffic,
}

struct Node {
    buckets: Vec<Bucket>,
    /// The number of permits that each node admitted for each key. Indexed by key, then by node.
    cells: Vec<u64>,
}

enum Event {
    /// It is time for the node with this number to send its cells to a random peer.
    Turn(usize),
    Datagram {
        from: usize,
        to: usize,
        cells: Vec<Cell>,
        needs_answer: bool,
    },
}

/// A cell in a datagram: its index in [`Node::cells`], and its number of admitted permits.
type Cell = (usize, u64);

impl OneRandomPeer {
    const INTERVAL: Duration = Duration::from_millis(200);
    const DATAGRAM: usize = 1200;
    const HEADER: usize = 16;
    /// The size of a simulated cell in bytes: the digest of its key, and a count. A real cell would also contain the
    /// identifier of a node, so the real traffic would be higher.
    const CELL: usize = 24;

    /// Creates the nodes. Each node starts to send its cells at a random time between `from` and `from + INTERVAL`.
    pub fn new(seed: u64, quota: Quota, link: Link, nodes: usize, keys: usize, from: Duration) -> Self {
        let node = || Node { buckets: vec![Bucket::default(); keys], cells: vec![0; keys * nodes] };
        let mut rule = Self {
            law: Law::new(quota),
            link,
            rng: Xoshiro256PlusPlus::seed_from_u64(seed),
            nodes: (0..nodes).map(|_| node()).collect(),
            queue: BTreeMap::new(),
            sequence: 0,
            traffic: Traffic::default(),
        };
        for node in 0..nodes {
            let phase = Self::INTERVAL.mul_f64(rule.rng.random());
            rule.schedule(from + phase, Event::Turn(node));
        }
        rule
    }

    fn schedule(&mut self, at: Duration, event: Event) {
        self.sequence += 1;
        self.queue.insert((at, self.sequence), event);
    }

    fn take_turn(&mut self, now: Duration, node: usize) {
        self.schedule(now + Self::INTERVAL, Event::Turn(node));
        let other = self.rng.random_range(0..self.nodes.len() - 1);
        self.send(now, node, if other < node { other } else { other + 1 }, true);
    }

    /// Sends the cells of the node `from` to the node `to`, except for cells with a count of 0. If `needs_answer` is
    /// set, the first datagram asks for an answer. This datagram is sent even if it contains no cells.
    fn send(&mut self, now: Duration, from: usize, to: usize, mut needs_answer: bool) {
        let cells = self.nodes[from].cells.iter().enumerate();
        let mut known =
            cells.filter(|(_, admitted)| **admitted > 0).map(|(place, admitted)| (place, *admitted)).peekable();
        while needs_answer || known.peek().is_some() {
            let cells: Vec<Cell> = known.by_ref().take((Self::DATAGRAM - Self::HEADER) / Self::CELL).collect();
            self.traffic.datagrams += 1;
            self.traffic.bytes += (Self::HEADER + cells.len() * Self::CELL) as u64;
            if !self.rng.random_bool(self.link.loss) {
                let at = now + self.link.draw_delay(&mut self.rng);
                self.sequence += 1;
                self.queue.insert((at, self.sequence), Event::Datagram { from, to, cells, needs_answer });
            }
            needs_answer = false;
        }
    }

    fn merge(&mut self, now: Duration, to: usize, cells: &[Cell]) {
        let owners = self.nodes.len();
        let Node { buckets, cells: known } = &mut self.nodes[to];
        for (place, admitted) in cells {
            let increase = admitted.saturating_sub(known[*place]);
            known[*place] += increase;
            buckets[*place / owners].charge(self.law, now, increase);
        }
    }
}

impl Rule for OneRandomPeer {
    fn run_until(&mut self, until: Duration) {
        while let Some(next) = self.queue.first_entry()
            && next.key().0 < until
        {
            let ((at, _), event) = next.remove_entry();
            match event {
                Event::Turn(node) => self.take_turn(at, node),
                Event::Datagram { from, to, cells, needs_answer } => {
                    self.merge(at, to, &cells);
                    if needs_answer {
                        self.send(at, to, from, false);
                    }
                }
            }
        }
    }

    fn decide(&mut self, at: Duration, node: usize, key: usize) -> bool {
        let owners = self.nodes.len();
        let Node { buckets, cells } = &mut self.nodes[node];
        let allowed = buckets[key].admit(self.law, at);
        cells[key * owners + node] += u64::from(allowed);
        allowed
    }

    fn traffic(&self) -> Traffic {
        self.traffic
    }
}

/// A quota as two durations: the refill time of one permit, and the refill time of a whole burst.
#[derive(Clone, Copy)]
struct Law {
    permit: Duration,
    burst: Duration,
}

impl Law {
    fn new(quota: Quota) -> Self {
        let permit = quota.period() / quota.count() as u32;
        Self { permit, burst: permit * quota.burst_size() as u32 }
    }
}

/// A bucket, stored as the time at which it will be full again.
///
/// The bucket is also charged for permits that other nodes admitted, so it can go into debt. Unlike the library, this
/// bucket has no maximum debt. With a maximum, it would lose some charges, and admit more requests.
#[derive(Clone, Copy, Default)]
struct Bucket(Duration);

impl Bucket {
    fn admit(&mut self, law: Law, now: Duration) -> bool {
        let after = self.0.max(now) + law.permit;
        let allowed = after <= now + law.burst;
        if allowed {
            self.0 = after;
        }
        allowed
    }

    /// Charges the bucket for permits that other nodes admitted.
    fn charge(&mut self, law: Law, now: Duration, permits: u64) {
        if permits > 0 {
            self.0 = self.0.max(now) + law.permit * permits as u32;
        }
    }
}
