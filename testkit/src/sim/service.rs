//! A whole service: limits of all kinds on the same nodes, and the callers that keep some of them busy.

use std::{collections::BTreeMap, sync::LazyLock, time::Duration};

use peerlimit::{Op, Quota, Window};
use rand::RngExt as _;

use super::cluster::{Cluster, Handle, Waiting};

const DECIDE: Op = Op::Decide { keep: 0 };
/// The time from a reservation to its settlement, which outlasts a flush.
const WORK: Duration = Duration::from_millis(300);

/// Returns one of 50,000 keys.
pub fn key(number: usize) -> &'static str {
    static KEYS: LazyLock<Vec<String>> = LazyLock::new(|| (0..50_000).map(|key| key.to_string()).collect());
    &KEYS[number]
}

/// Which nodes decide in a scope.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Ordinary,
    PlainExact,
    MostlyLocal,
    FailClosed,
}

/// A scope, and how its callers use it.
#[derive(Clone, Copy, Debug)]
pub struct Limit {
    pub scope: &'static str,
    pub quota: Quota,
    pub mode: Mode,
}

/// The callers of a busy limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Neighbour {
    /// Requests far below their quota.
    Checks(Mode),
    /// Requests for a few keys that stay at their limit.
    Hot(Mode),
    /// Reservations that are settled below their estimate.
    Reservations(Mode),
    /// Mostly local requests, each followed by `usage` or `peek`, which send the same message.
    Usage,
    /// Mostly local requests, each followed by a reset.
    Resets,
}

/// The busy limits of a service, and their calls in progress.
#[derive(Debug, Default)]
pub struct Neighbours {
    kinds: Vec<Neighbour>,
    keys: usize,
    /// The reservations that wait for their decision, by their tickets.
    reserving: BTreeMap<u64, Limit>,
    /// The admitted reservations, by when they are settled. Each has its node and its key.
    open: BTreeMap<(Duration, u64), (Limit, usize, &'static str)>,
}

impl Mode {
    pub const ALL: [Self; 4] = [Self::Ordinary, Self::PlainExact, Self::MostlyLocal, Self::FailClosed];
}

impl Limit {
    /// Creates the scope on a running node.
    pub fn create(self, cluster: &mut Cluster, node: usize) {
        cluster.create_scope(node, self.scope, self.quota);
        if self.mode != Mode::Ordinary {
            cluster.configure_exact(node, self.handle(cluster), self.mode == Mode::MostlyLocal);
        }
    }

    /// Requests permits. An exact limit returns the ticket of the result in [`Cluster::other_requests`].
    pub fn request(self, cluster: &mut Cluster, node: usize, key: &'static str, cost: u64) -> Option<u64> {
        if self.mode == Mode::Ordinary {
            let _decision = cluster.decide_on(node, (self.scope, None, key), cost);
            return None;
        }
        Some(self.call(cluster, node, key, DECIDE, cost))
    }

    /// Returns a node's own count of a key.
    pub fn count(self, cluster: &Cluster, node: usize, key: &str) -> u64 {
        cluster.count_of(node, self.scope, cluster.level_of(node, self.scope, key).0)
    }

    fn call(self, cluster: &mut Cluster, node: usize, key: &'static str, op: Op, permits: u64) -> u64 {
        cluster.call_through(self.handle(cluster), node, None, key, op, permits)
    }

    fn handle(self, cluster: &Cluster) -> Handle {
        let waiting = Waiting { refuses: self.mode == Mode::FailClosed, ..cluster.waiting_for_owners };
        Handle { scope: self.scope, waiting }
    }
}

impl Neighbour {
    /// The beginning of the names of their scopes.
    pub const PREFIX: &str = "busy ";

    pub const ALL: [Self; 11] = [
        Self::Checks(Mode::Ordinary),
        Self::Checks(Mode::PlainExact),
        Self::Checks(Mode::MostlyLocal),
        Self::Checks(Mode::FailClosed),
        Self::Hot(Mode::Ordinary),
        Self::Hot(Mode::MostlyLocal),
        Self::Reservations(Mode::PlainExact),
        Self::Reservations(Mode::MostlyLocal),
        Self::Reservations(Mode::FailClosed),
        Self::Usage,
        Self::Resets,
    ];

    fn limit(self) -> Limit {
        static NAMES: LazyLock<[String; Neighbour::ALL.len()]> =
            LazyLock::new(|| Neighbour::ALL.map(|kind| format!("{}{kind:?}", Neighbour::PREFIX)));
        let scope = &NAMES[Self::ALL.iter().position(|kind| *kind == self).expect("a listed neighbour")];
        let ample = Quota::per_calendar(1_000_000, Window::Year);
        match self {
            Self::Checks(mode) | Self::Reservations(mode) => Limit { scope, quota: ample, mode },
            Self::Hot(mode) => Limit { scope, quota: Quota::per_second(200), mode },
            Self::Usage | Self::Resets => Limit { scope, quota: ample, mode: Mode::MostlyLocal },
        }
    }
}

impl Neighbours {
    /// Returns neighbours that each have this many keys.
    pub fn new(kinds: &[Neighbour], keys: usize) -> Self {
        Self { kinds: kinds.to_vec(), keys, ..Self::default() }
    }

    pub fn create_scopes(&self, cluster: &mut Cluster, node: usize) {
        self.kinds.iter().for_each(|kind| kind.limit().create(cluster, node));
    }

    /// Makes one call of each neighbour on a node.
    pub fn call(&mut self, cluster: &mut Cluster, node: usize) {
        for &kind in &self.kinds {
            let keys = if matches!(kind, Neighbour::Hot(_)) { 20 } else { self.keys };
            let (limit, key) = (kind.limit(), key(cluster.rng.random_range(0..keys)));
            let ticket = limit.request(cluster, node, key, 5);
            match kind {
                Neighbour::Checks(_) | Neighbour::Hot(_) => {}
                Neighbour::Reservations(_) => self.reserving.extend(ticket.map(|ticket| (ticket, limit))),
                Neighbour::Usage => _ = limit.call(cluster, node, key, Op::Peek, 0),
                Neighbour::Resets => _ = limit.call(cluster, node, key, Op::Refund, u64::MAX),
            }
        }
    }

    /// Takes the results of the neighbours' calls, and settles the reservations that are due on these nodes.
    pub fn settle(&mut self, cluster: &mut Cluster, nodes: &[usize]) {
        for result in cluster.other_requests.extract_if(.., |result| result.scope.starts_with(Neighbour::PREFIX)) {
            if let Some(limit) = self.reserving.remove(&result.ticket)
                && result.allowed
            {
                self.open.insert((cluster.now + WORK, result.ticket), (limit, result.node, result.key));
            }
        }
        while let Some(due) = self.open.first_entry().filter(|entry| entry.key().0 <= cluster.now) {
            let (limit, node, key) = due.remove();
            if nodes.contains(&node) {
                limit.call(cluster, node, key, Op::Refund, 3);
            }
        }
    }
}
