//! Five nodes that meet one event, under bursts or under reservations.

use std::{
    collections::{BTreeMap, VecDeque},
    mem,
    sync::LazyLock,
    time::Duration,
};

use peerlimit::Op;
use peerlimit_testkit::sim::{
    cluster::{Cluster, EXACT, Waiting},
    network::{Cut, Link},
};
use rand::{RngExt as _, seq::IndexedRandom as _};

/// The quota of a key that gets a burst.
pub const QUOTA: u64 = 100;
/// The permits that a reservation takes, and those that it keeps.
const ESTIMATE: u64 = 500;
const COST: u64 = 100;

const NODES: usize = 5;
/// The node that is killed, paused or cut off, and when that happens.
const VICTIM: usize = 0;
const FAULT_AT: u64 = 2_000;
/// A deploy replaces one node in this many milliseconds.
const DEPLOY_STEP: u64 = 4_000;
/// 2 March 2027, so that no window ends during a run.
const DATE: Duration = Duration::from_secs(1_803_945_700);

static KEYS: LazyLock<Vec<String>> = LazyLock::new(|| (0..500).map(|key| key.to_string()).collect());

const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    Calm,
    /// Each node gets a successor, and no new requests for its last second.
    Deploy,
    Kill,
    /// The node is paused for this many milliseconds, and gets no requests meanwhile.
    Pause(u64),
    /// The node is cut off from its peers for this many milliseconds, but still gets requests.
    Cut(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Ordinary,
    MostlyLocal,
    Exact,
    FailClosed,
}

/// What one seed plays.
#[derive(Clone, Copy, Debug)]
pub struct Case {
    pub event: Event,
    pub kind: Kind,
    /// The mean delay of the network, in one direction.
    pub delay: Duration,
}

#[derive(Clone, Debug, Default)]
pub struct Bursts {
    /// The permits that each burst has got.
    pub admitted: Vec<u64>,
    pub timeouts: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Bills {
    pub refused: u64,
    /// The permits by which counts are too high, added up over all keys.
    pub too_much: u64,
    pub too_little: u64,
    pub timeouts: u64,
    /// The refunds that have timed out after they were sent.
    pub unanswered_refunds: u64,
}

struct Service {
    case: Case,
    cluster: Cluster,
    /// The operations of an ordinary scope that were decided since the last call of `take_answers`.
    decided: Vec<Answer>,
    /// The operations that wait for an owner, by their tickets.
    ops: BTreeMap<u64, Op>,
}

struct Answer {
    op: Op,
    node: usize,
    key: &'static str,
    allowed: bool,
    timed_out: bool,
}

impl Event {
    /// Returns for how many milliseconds the clients send requests.
    fn length(self) -> u64 {
        match self {
            Self::Deploy => DEPLOY_STEP * NODES as u64,
            Self::Calm | Self::Kill | Self::Pause(_) => 10_000,
            Self::Cut(length) => length + 7_000,
        }
    }
}

impl Service {
    fn start(case: Case, seed: u64, quota: &str) -> Self {
        let link = Link::LAN.with_delay(case.delay);
        let mut cluster = Cluster::new(seed, 2 * NODES, quota.parse().expect("a quota"), link, |_| {});
        cluster.is_mostly_local = case.kind == Kind::MostlyLocal;
        cluster.waiting_for_owners = Waiting { timeout: millis(500), refuses: case.kind == Kind::FailClosed };
        (0..2 * NODES).for_each(|node| cluster.set_date(node, DATE));
        cluster.seeds = (0..NODES).collect();
        (0..NODES).for_each(|node| cluster.start(node));
        cluster.run_for(millis(7_000));
        assert!(cluster.serving().len() == NODES && cluster.all_see_all());
        Self { case, cluster, decided: Vec::new(), ops: BTreeMap::new() }
    }

    /// Plays the part of the event that is due in the millisecond `at`. Returns the nodes that take new requests.
    fn play_event(&mut self, at: u64) -> Vec<usize> {
        let cluster = &mut self.cluster;
        let (old, phase) = ((at / DEPLOY_STEP) as usize, at % DEPLOY_STEP);
        let is_deploying = self.case.event == Event::Deploy && old < NODES;
        match self.case.event {
            Event::Deploy if is_deploying && phase == 500 => {
                cluster.seeds.push(NODES + old);
                cluster.start(NODES + old);
            }
            Event::Deploy if is_deploying && phase == 3_500 => cluster.leave(old),
            Event::Kill if at == FAULT_AT => cluster.crash(VICTIM),
            Event::Pause(_) if at == FAULT_AT => cluster.freeze(VICTIM),
            Event::Pause(length) if at == FAULT_AT + length => cluster.thaw(VICTIM),
            Event::Cut(length) if at == FAULT_AT => {
                let (from, until) = (cluster.now, cluster.now + millis(length));
                cluster.cuts.push(Cut { from, until, a: vec![VICTIM], b: (1..NODES).collect(), one_way: false });
            }
            _ => {}
        }
        let mut serving = cluster.serving();
        serving.retain(|node| !is_deploying || *node != old || phase < 2_500);
        serving
    }

    fn call(&mut self, node: usize, key: &'static str, op: Op, permits: u64) {
        if self.case.kind != Kind::Ordinary {
            self.ops.insert(self.cluster.call_for(node, None, key, op, permits), op);
            return;
        }
        let decision = self.cluster.on_terms(node, (EXACT, None, key), |terms, now| match op {
            Op::Refund => terms.refund(permits, || now),
            _ => terms.decide(permits, || now),
        });
        self.decided.push(Answer { op, node, key, allowed: decision.allowed, timed_out: false });
    }

    fn request(&mut self, nodes: &[usize], key: &'static str, permits: u64) {
        let node = *nodes.choose(&mut self.cluster.rng).expect("a node serves");
        self.call(node, key, Op::Decide { keep: 0 }, permits);
    }

    fn take_answers(&mut self) -> Vec<Answer> {
        for of in self.cluster.requests.drain(..) {
            let op = self.ops.remove(&of.ticket).expect("a call of this service");
            self.decided.push(Answer { op, node: of.node, key: of.key, allowed: of.allowed, timed_out: of.timed_out });
        }
        mem::take(&mut self.decided)
    }
}

/// Every 200 ms, a fresh key gets 250 requests within 10 ms.
pub fn bursts(case: Case, seed: u64) -> Bursts {
    const GAP: u64 = 200;
    let mut service = Service::start(case, seed, &format!("{QUOTA} per fixed 1h"));
    // The bursts of the seeds meet different moments of the event.
    let offset = service.cluster.rng.random_range(0..GAP);
    for at in 0..case.event.length() + offset {
        let nodes = service.play_event(at);
        if let Some(since) = at.checked_sub(offset).filter(|since| since % GAP < 10) {
            (0..25).for_each(|_| service.request(&nodes, &KEYS[(since / GAP) as usize], 1));
        }
        service.cluster.run_for(millis(1));
    }
    service.cluster.run_for(millis(1_000));
    let mut bursts = Bursts { admitted: vec![0; (case.event.length() / GAP) as usize], timeouts: 0 };
    for answer in service.take_answers() {
        bursts.admitted[answer.key.parse::<usize>().expect("a number")] += u64::from(answer.allowed);
        bursts.timeouts += u64::from(answer.timed_out);
    }
    bursts
}

/// 200 reservations a second are settled after 300 ms, for 500 keys that stay far below their quota.
pub fn bills(case: Case, seed: u64) -> Bills {
    const GAP: u64 = 5;
    let mut service = Service::start(case, seed, "1000000 per calendar month");
    let (mut bills, mut used, mut open) = (Bills::default(), BTreeMap::new(), VecDeque::new());
    for at in (0..case.event.length() + 3_000).step_by(GAP as usize) {
        let nodes = service.play_event(at);
        if at < case.event.length() {
            let key = KEYS.choose(&mut service.cluster.rng).expect("a key");
            service.request(&nodes, key, ESTIMATE);
        }
        service.cluster.run_for(millis(GAP));
        for Answer { op, node, key, allowed, timed_out } in service.take_answers() {
            bills.timeouts += u64::from(timed_out);
            if op == Op::Refund {
                bills.unanswered_refunds += u64::from(timed_out);
            } else if allowed {
                *used.entry(key).or_insert(0) += COST;
                open.push_back((at + 300, node, key));
            } else {
                bills.refused += 1;
            }
        }
        while open.front().is_some_and(|(due, ..)| *due <= at)
            && let Some((_, node, key)) = open.pop_front()
        {
            if service.cluster.is_frozen(node) {
                open.push_back((at + 300, node, key));
            } else if service.cluster.running_nodes().contains(&node) {
                service.call(node, key, Op::Refund, ESTIMATE - COST);
            }
        }
    }
    let cluster = &mut service.cluster;
    cluster.run_for(millis(15_000));
    assert!(open.is_empty() && cluster.pending.is_empty(), "{case:?}, seed {seed}: calls are still open");
    for key in KEYS.iter() {
        let count = |node| cluster.count_of(node, EXACT, cluster.level_of(node, EXACT, key).0);
        let counts: Vec<u64> = cluster.serving().into_iter().map(count).collect();
        assert!(counts.iter().all(|count| *count == counts[0]), "{case:?}, seed {seed}: key {key} has {counts:?}");
        let used = used.get(key.as_str()).copied().unwrap_or_default();
        bills.too_much += counts[0].saturating_sub(used);
        bills.too_little += used.saturating_sub(counts[0]);
    }
    bills
}
