//! Five nodes that meet one event, under bursts or under reservations.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use peerlimit::Op;
use rand::{RngExt as _, seq::IndexedRandom as _};

use super::service::{Answer, Case, Change, KEYS, NODES, QUOTA, Service, millis};

/// The permits that a reservation takes, and those that it keeps.
const ESTIMATE: u64 = 500;
const COST: u64 = 100;

/// The node that is killed, paused or cut off, and when that happens.
const VICTIM: usize = 0;
const FAULT_AT: u64 = 2_000;
/// A deploy replaces one node in this many milliseconds.
const DEPLOY_STEP: u64 = 4_000;
/// When in such a step the successor starts, and when the old node leaves.
const JOIN_AT: u64 = 500;
const LEAVE_AT: u64 = 3_500;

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

#[derive(Clone, Debug, Default)]
pub struct Bursts {
    /// The permits that each burst has got.
    pub admitted: Vec<u64>,
    /// The millisecond in which each burst has begun.
    pub starts: Vec<u64>,
    pub timeouts: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Bills {
    pub refused: u64,
    /// The permits that the open reservations of a killed node would have refunded.
    pub unsettled: u64,
    /// The further permits by which counts are too high, added up over all keys.
    pub too_much: u64,
    pub too_little: u64,
    pub timeouts: u64,
    /// The refunds that have timed out after they were sent.
    pub unanswered_refunds: u64,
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

    /// Plays the part of the event that is due in the millisecond `at`. Returns the nodes that take new requests.
    fn play(self, service: &mut impl Service, at: u64) -> Vec<usize> {
        let (old, phase) = ((at / DEPLOY_STEP) as usize, at % DEPLOY_STEP);
        let is_deploying = self == Self::Deploy && old < NODES;
        match self {
            Self::Deploy if is_deploying && phase == JOIN_AT => {
                service.change(NODES + old, Change::List);
                service.change(NODES + old, Change::Join);
            }
            Self::Deploy if is_deploying && phase == LEAVE_AT => service.change(old, Change::Leave),
            Self::Kill if at == FAULT_AT => service.change(VICTIM, Change::Crash),
            Self::Pause(_) if at == FAULT_AT => service.change(VICTIM, Change::Pause),
            Self::Pause(length) if at == FAULT_AT + length => service.change(VICTIM, Change::Resume),
            Self::Cut(length) if at == FAULT_AT => service.change(VICTIM, Change::CutOff(millis(length))),
            _ => {}
        }
        let mut serving = service.serving();
        serving.retain(|node| !is_deploying || *node != old || phase < 2_500);
        serving
    }
}

/// Returns the time between the millisecond `at` of a deploy and the nearest start of a join or a leave.
pub fn distance_from_a_change(at: u64) -> Duration {
    let phase = at % DEPLOY_STEP;
    millis(phase.abs_diff(JOIN_AT).min(phase.abs_diff(LEAVE_AT)))
}

/// Every 200 ms, a fresh key gets 250 requests within 10 ms.
pub fn bursts<S: Service>(case: Case, event: Event, seed: u64) -> Bursts {
    const GAP: u64 = 200;
    let mut service = S::start(case, seed, &format!("{QUOTA} per fixed 1h"));
    // The bursts of the seeds meet different moments of the event.
    let offset = service.rng().random_range(0..GAP);
    for at in 0..event.length() + offset {
        let nodes = event.play(&mut service, at);
        if let Some(since) = at.checked_sub(offset).filter(|since| since % GAP < 10) {
            (0..25).for_each(|_| service.request(&nodes, &KEYS[(since / GAP) as usize], 1));
        }
        service.run_for(millis(1));
    }
    service.run_for(millis(1_000));
    let starts: Vec<_> = (0..event.length() / GAP).map(|burst| offset + burst * GAP).collect();
    let mut bursts = Bursts { admitted: vec![0; starts.len()], starts, timeouts: 0 };
    for answer in service.take_answers() {
        bursts.admitted[answer.key.parse::<usize>().expect("a number")] += u64::from(answer.allowed);
        bursts.timeouts += u64::from(answer.timed_out);
    }
    bursts
}

/// 200 reservations a second are settled after 300 ms, for 500 keys that stay far below their quota.
pub fn bills<S: Service>(case: Case, event: Event, seed: u64) -> Bills {
    const GAP: u64 = 5;
    let mut service = S::start(case, seed, "1000000 per calendar month");
    let (mut bills, mut used, mut open) = (Bills::default(), BTreeMap::new(), VecDeque::new());
    for at in (0..event.length() + 3_000).step_by(GAP as usize) {
        let nodes = event.play(&mut service, at);
        if at < event.length() {
            let key = KEYS.choose(service.rng()).expect("a key");
            service.request(&nodes, key, ESTIMATE);
        }
        service.run_for(millis(GAP));
        for Answer { op, node, key, allowed, timed_out, .. } in service.take_answers() {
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
        while let Some((_, node, key)) = open.pop_front_if(|(due, ..)| *due <= at) {
            if service.is_paused(node) {
                open.push_back((at + 300, node, key));
            } else if service.running().contains(&node) {
                service.call(node, key, Op::Refund, ESTIMATE - COST);
            } else {
                bills.unsettled += ESTIMATE - COST;
                *used.entry(key).or_insert(0) += ESTIMATE - COST;
            }
        }
    }
    service.run_for(millis(15_000));
    assert!(open.is_empty() && !service.has_open_calls(), "{case:?}, seed {seed}: calls are still open");
    for key in KEYS.iter() {
        let count = service.count(key);
        let used = used.get(key.as_str()).copied().unwrap_or_default();
        bills.too_much += count.saturating_sub(used);
        bills.too_little += used.saturating_sub(count);
    }
    bills
}
