//! The client of a sliding window. It asks for more than its quota, and refunds some requests two segments later.

use std::time::Duration;

use peerlimit::{PartitionPolicy, Quota, bucket::Timestamp};

use super::{
    millis,
    script::ClockStep,
    secs,
    setup::{Fault, Feature},
    world::{ProcessId, Stage, World},
};

pub const SCOPE: &str = "sliding";
const TARGET: (&str, Option<&str>, &str) = (SCOPE, None, "ann");
const LIMIT: usize = 30;
const PERIOD: Duration = secs(10);
const SEGMENT: Duration = secs(1);
/// The time between two requests. An urgent update takes less.
const GAP: Duration = millis(100);
/// The most by which two clocks drift apart in a run.
const DRIFT: Duration = millis(50);

#[derive(Debug)]
pub struct Admission {
    at: Duration,
    /// The same time by the monotonic clock of the process, which cannot tell a jump from time that has passed.
    local: Timestamp,
    process: ProcessId,
    refunded: Option<Duration>,
}

/// The steps of clocks so far.
#[derive(Debug, Default)]
pub struct WrongClocks(Vec<WrongClock>);

#[derive(Debug)]
struct WrongClock {
    error: Duration,
    corrected: Duration,
}

impl WrongClocks {
    /// During a run, no other clock reaches the segments of a clock that is wrong by this much.
    const OUT_OF_REACH: Duration = secs(24 * 60 * 60);

    pub fn add(&mut self, step: ClockStep, corrected: Duration) {
        let (ClockStep::Jump(error) | ClockStep::WallAhead(error) | ClockStep::WallBack(error)) = step;
        self.0.push(WrongClock { error, corrected });
    }

    pub fn last_correction(&self) -> Duration {
        self.0.iter().map(|clock| clock.corrected).max().unwrap_or_default()
    }

    /// Returns the time by which a permit is back on all nodes.
    ///
    /// A clock that is ahead dates permits to a later segment, and a clock that is behind counts past segments again.
    /// Each delays the return by at most its error.
    pub fn latest_return(&self, admitted: Duration) -> Duration {
        // A node still counts by its former clock in the segment of the correction, and in the next one.
        let delays = |clock: &&WrongClock| clock.error < Self::OUT_OF_REACH && admitted < clock.corrected + SEGMENT * 2;
        let delay: Duration = self.0.iter().filter(delays).map(|clock| clock.error).sum();
        admitted + SEGMENT + PERIOD + DRIFT + delay
    }
}

impl World<'_> {
    pub fn create_sliding_scope(&mut self, address: usize) {
        if self.setup.has(Feature::SlidingWindow) {
            self.cluster.create_scope(address, SCOPE, Quota::per_sliding(LIMIT as u64, PERIOD));
        }
    }

    /// Makes the next request if it is due, and compares its decision with a log of all admissions.
    pub fn use_sliding_window(&mut self) {
        let now = self.cluster.now;
        let is_due = now.as_nanos().is_multiple_of(GAP.as_nanos()) && (secs(3)..self.setup.length).contains(&now);
        if !self.setup.has(Feature::SlidingWindow) || !is_due || self.is_stopping() {
            return;
        }
        let turn = (now.as_nanos() / GAP.as_nanos()) as usize;
        let Some((process, address)) = self.serving(turn % self.setup.seats) else { return };
        let decision = self.cluster.decide_on(address, TARGET, 1);
        if !decision.allowed {
            return self.check_sliding_refusal();
        }
        let (index, local) = (self.sliding.len(), self.cluster.local(address));
        self.sliding.push(Admission { at: now, local, process, refunded: None });
        self.check_sliding_admission(process, local);
        if index.is_multiple_of(7) {
            self.after(secs(2), move |world| {
                if world.processes[process].stage == Stage::Ready && !world.cluster.is_frozen(address) {
                    world
                        .cluster
                        .on_terms(address, TARGET, |terms, now| _ = terms.take_back(1, &decision, secs(2), || now));
                    world.sliding[index].refunded = Some(world.cluster.now);
                }
            });
        }
    }

    /// Checks that each node admits again once no wrong clock can delay a permit. Most scripts end before that time.
    pub fn check_sliding_recovery(&mut self) {
        if !self.setup.has(Feature::SlidingWindow) || self.wrong_clocks.0.is_empty() {
            return;
        }
        let returns = self.sliding.iter().map(|admission| self.wrong_clocks.latest_return(admission.at));
        self.cluster.run_until(returns.fold(self.cluster.now, Duration::max));
        for node in self.cluster.running_nodes() {
            if !self.cluster.decide_on(node, TARGET, 1).allowed {
                self.fail(None, format!("the sliding window of node {node} still refuses at {:?}", self.cluster.now));
            }
        }
    }

    /// Returns whether no fault can have delayed, misdated or lost an update of the permits that count now.
    fn is_sliding_calm(&self) -> bool {
        let since = self.cluster.now.saturating_sub(PERIOD * 3 / 2).max(secs(3));
        let has_outdated_file = self.sums.last_unclean_stop >= since;
        let last_fault = self.last_disorder.max(self.last_bad_link).max(self.wrong_clocks.last_correction());
        (last_fault.is_zero() || last_fault + secs(2) < since) && self.last_split < since && !has_outdated_file
    }

    fn check_sliding_admission(&mut self, process: ProcessId, local: Timestamp) {
        let now = self.cluster.now;
        let counted = || self.sliding.iter().filter(|of| of.refunded.is_none() && now + DRIFT < of.at + PERIOD);
        let counts_here = |of: &&Admission| of.process == process && local.saturating_since(of.local) < PERIOD;
        let (by_all, by_node) = (counted().count(), counted().filter(counts_here).count());
        // A flood evicts the counts of a key that is not spent.
        let keeps_counts = !self.setup.faults.contains(&Fault::Flood);
        if keeps_counts && (by_node > LIMIT || (self.is_sliding_calm() && by_all > LIMIT + 1)) {
            self.fail(None, format!("the sliding window has {by_all} permits at {now:?}, {by_node} from one node"));
        }
    }

    fn check_sliding_refusal(&mut self) {
        let (now, is_calm) = (self.cluster.now, self.is_sliding_calm());
        let may_count = |of: &&Admission| {
            let is_refunded = is_calm && of.refunded.is_some_and(|at| at + secs(1) < now);
            !is_refunded && now < self.wrong_clocks.latest_return(of.at)
        };
        let used = self.sliding.iter().filter(may_count).count();
        let may_be_reduced = self.setup.policy == PartitionPolicy::Conservative && !self.last_disorder.is_zero();
        if used < LIMIT && !may_be_reduced {
            self.fail(None, format!("the sliding window refuses at {now:?}, after only {used} permits"));
        }
    }
}
