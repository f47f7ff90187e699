//! Two simple limiting rules for several nodes, for comparison with this library.
//!
//! Like the library, both rules use the generic cell rate algorithm. They differ only in how nodes share their
//! admissions. The comparison favours the simple rules: their clocks are exact, no node joins late, and they send no
//! membership traffic.

use std::{collections::BTreeMap, time::Duration};

use peerlimit::Quota;
use peerlimit_testkit::sim::{cluster::Traffic, network::Link};
use rand::{RngExt, SeedableRng, rngs::Xoshiro256PlusPlus};

/// A strategy for distributed rate limiting. Keys and nodes are identified by index.
pub trait Rule {
    /// Advances the simulation to just before the given time.
    fn run_until(&mut self, until: Duration);
    /// Requests one permit from the given node. Returns `true` if the request is admitted.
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
/// For each key, every node stores one counter (cell) of admitted permits per cluster member. Every 200 ms, a node
/// sends all its cells to a random peer, which replies with its own. Without the reply, the overshoot would double, and
/// the cluster would refuse a tenth of the requests even below the quota.
///
/// When a received counter has grown, the node charges the increase to its own bucket. All nodes start together, so
/// there are no old admissions that a late joiner could be charged for.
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
    /// The gossip timer of this node fires: it sends its cells to a random peer.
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
    /// Bytes per simulated cell: a key digest and a count. This is an underestimate, as real cells also need a node id.
    const CELL: usize = 24;

    /// Creates the nodes. Each starts gossiping at a random time in `from..from + INTERVAL`.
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

    /// Sends a node's non-zero cells to a peer. If `needs_answer` is set, also requests a reply, even if there are no
    /// cells to send.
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

/// A quota, expressed as the time to refill one permit and the time to refill the whole bucket.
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
/// Charges for other nodes' admissions can put the bucket into debt. Unlike in the library, the debt is not capped: a
/// cap would discard some charges, and make this rule admit even more.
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
