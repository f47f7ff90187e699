//! The clients of a mostly local quota that refills during the run. The honest client must never be refused, and the
//! greedy client must not overdraw a central bucket while the cluster is calm.

use std::{collections::BTreeMap, time::Duration};

use peerlimit::{Op, PartitionPolicy};

use super::{
    millis, secs,
    world::{Process, Stage, World, name_of},
};
use crate::sim::cluster::ExactRequest;

pub const BURST: u64 = 100;
const HONEST: &str = "honest";
const HONEST_COST: u64 = 5;
/// The costs of one attack on each node. The first ones take the node's share, and the others drain the owner.
const ATTACK: [u64; 9] = [4, 3, 2, 1, 50, 25, 12, 6, 3];

#[derive(Debug, Default)]
pub struct Refills {
    honest_requests: usize,
    next_honest: Duration,
    attacks: usize,
    next_attack: Duration,
    /// The last time at which the members were changing.
    last_change: Duration,
    /// The costs of the greedy requests that were sent in the present calm, by their tickets.
    costs: BTreeMap<u64, u64>,
    /// The times and the costs of those that were admitted, by their keys.
    admitted: BTreeMap<&'static str, Vec<(Duration, u64)>>,
}

impl World<'_> {
    /// Checks the latest answers, and makes the requests that are due.
    pub fn use_refilling_quota(&mut self) {
        let Some(period) = self.setup.refill_time else { return };
        self.follow_unrest();
        for answer in std::mem::take(&mut self.cluster.requests) {
            self.check_refilling_answer(&answer, period);
        }
        let now = self.cluster.now;
        let nodes: Vec<_> = (0..self.setup.seats).filter_map(|seat| self.serving(seat)).map(|(_, node)| node).collect();
        if !(secs(3)..self.setup.length).contains(&now) || self.is_stopping() || nodes.is_empty() {
            return;
        }
        let refills = &mut self.refills;
        if refills.next_honest <= now {
            refills.honest_requests += 1;
            let node = nodes[refills.honest_requests % nodes.len()];
            self.cluster.call_for(node, None, HONEST, Op::Decide { keep: 0 }, HONEST_COST);
            // The client uses three quarters of the rate. It begins by using half of a minute's bucket.
            refills.next_honest = now + if refills.honest_requests < 10 { secs(1) } else { period } / 15;
        }
        if refills.next_attack <= now {
            refills.attacks += 1;
            refills.next_attack = now + millis([150, 400, 1_100][refills.attacks % 3]);
            let key = name_of(refills.attacks / 4 % self.setup.keys);
            for (node, cost) in nodes.into_iter().flat_map(|node| ATTACK.map(|cost| (node, cost))) {
                refills.costs.insert(self.cluster.call_for(node, None, key, Op::Decide { keep: 0 }, cost), cost);
            }
        }
    }

    /// Forgets the greedy requests, unless the cluster has been calm for long enough to adapt its shares.
    fn follow_unrest(&mut self) {
        let now = self.cluster.now;
        let is_changing = |process: &Process| matches!(process.stage, Stage::Joining(_) | Stage::Closing(_));
        if self.processes.iter().any(is_changing) || !self.cluster.all_see_all() {
            self.refills.last_change = now;
        }
        let last_fault = self.last_disorder.max(self.last_bad_link).max(self.wrong_clocks.last_correction());
        if now < self.refills.last_change.max(last_fault) + secs(2) {
            self.refills.costs.clear();
            self.refills.admitted.clear();
        }
    }

    fn check_refilling_answer(&mut self, answer: &ExactRequest, period: Duration) {
        let may_be_reduced = self.setup.policy == PartitionPolicy::Conservative && !self.last_disorder.is_zero();
        if answer.key == HONEST && !answer.allowed && !may_be_reduced {
            self.fail(None, format!("the honest client is refused: {answer:?}"));
        }
        let (Some(cost), true) = (self.refills.costs.remove(&answer.ticket), answer.allowed) else { return };
        let admitted = self.refills.admitted.entry(answer.key).or_default();
        admitted.push((answer.decided, cost));
        admitted.sort_unstable();
        let (mut level, mut peak, mut last) = (0.0_f64, 0.0_f64, Duration::ZERO);
        for &(time, cost) in &*admitted {
            level = (level - (time - last).div_duration_f64(period) * BURST as f64).max(0.0) + cost as f64;
            (peak, last) = (peak.max(level), time);
        }
        // The drift of clocks adds less than a permit.
        if peak >= (BURST + 1) as f64 {
            self.fail(None, format!("the greedy client has {peak:.1} of {BURST} permits: {answer:?}"));
        }
    }
}
