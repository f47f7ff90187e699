//! The circuit breaker: a state machine that gets the time and random numbers from its callers.
//!
//! It follows the circuit breaker in M. Nygard, *Release It!* (2007), with two additions:
//!
//! - A probe (a trial call to the primary) expires if its result is never reported.
//! - The cool-off (how long the breaker stays open) grows while the primary is flapping.

use std::time::Duration;

use crate::bucket::Timestamp;

#[cfg(test)]
mod tests;

/// The state of the circuit breaker of a [`Failover`](super::Failover).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum State {
    /// The primary decides.
    Closed,
    /// The fallback decides. No request is sent to the primary until the cool-off ends.
    Open,
    /// The primary is probed with one request at a time. The fallback decides on all other requests.
    HalfOpen,
}

impl State {
    /// Returns the name used in metrics and logs.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Closed => "closed",
            Self::Open => "open",
            Self::HalfOpen => "half_open",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::stores) struct Change {
    pub(super) from: State,
    pub(super) to: State,
}

/// Permission for one call to the primary, handed back with the call's result. Tickets let the breaker ignore stale
/// results: every state change and every new probe invalidates all earlier tickets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::stores) struct Ticket(u64);

/// The state machine of the circuit breaker. It also works if the clock goes back.
#[derive(Clone, Debug)]
pub(in crate::stores) struct Breaker {
    cool_off: Duration,
    /// Time after which a probe without a result counts as lost. The next probe may then start.
    lease: Duration,
    phase: Phase,
    /// The only valid ticket; results with older tickets are stale. Replaced on every state change and every probe.
    current: Ticket,
    /// How many times in a row the breaker has flapped, that is, reopened shortly after closing.
    flaps: u32,
    /// When the breaker last changed from half-open to closed; `None` if it never did.
    closed_at: Option<Timestamp>,
    /// When a call to the primary last failed; `None` if no call has failed.
    failed_at: Option<Timestamp>,
}

#[derive(Clone, Copy, Debug)]
enum Phase {
    /// Each failure adds [`Breaker::FAILURE_WEIGHT`] to `score`, and each success subtracts 1.
    Closed {
        score: u32,
    },
    Open {
        until: Timestamp,
    },
    HalfOpen {
        successes: u32,
        /// The time at which the running probe expires; `None` if no probe is running.
        probe_until: Option<Timestamp>,
    },
}

impl Breaker {
    /// Number of consecutive failures after which the breaker opens.
    const FAILURES_TO_OPEN: u32 = 5;
    /// Number of consecutive successful probes needed to close the breaker. Probes never overlap, so each one adds a
    /// round trip to the recovery.
    const SUCCESSES_TO_CLOSE: u32 = 3;
    /// The longest cool-off, as a multiple of the configured cool-off.
    const MAX_GROWTH: u32 = 12;
    /// It takes two successes to cancel out one failure. The breaker therefore eventually opens if more than a third of
    /// all calls fail, even if the failures are not consecutive.
    const FAILURE_WEIGHT: u32 = 2;
    /// The cool-off is shortened at random by up to 1/`JITTER`, so that instances do not all probe at the same time.
    const JITTER: u32 = 5;

    /// Creates a closed breaker. `timeout` is the timeout of a call to the primary.
    pub(in crate::stores) fn new(cool_off: Duration, timeout: Duration) -> Self {
        Self {
            cool_off,
            // A probe normally ends within one timeout. After two timeouts, it counts as lost.
            lease: timeout * 2,
            phase: Phase::Closed { score: 0 },
            current: Ticket(0),
            flaps: 0,
            closed_at: None,
            failed_at: None,
        }
    }

    pub(super) const fn state(&self) -> State {
        match self.phase {
            Phase::Closed { .. } => State::Closed,
            Phase::Open { .. } => State::Open,
            Phase::HalfOpen { .. } => State::HalfOpen,
        }
    }

    /// Returns when the primary may be probed next, or `None` if the breaker is closed.
    pub(super) const fn fallback_until(&self) -> Option<Timestamp> {
        match self.phase {
            Phase::Closed { .. } => None,
            Phase::Open { until } | Phase::HalfOpen { probe_until: Some(until), .. } => Some(until),
            Phase::HalfOpen { probe_until: None, .. } => Some(Timestamp::ZERO),
        }
    }

    /// Returns whether the fallback may have handled a request within the last `period`.
    pub(super) fn has_failed_within(&self, period: Duration, now: Timestamp) -> bool {
        let last = self.failed_at.max(self.closed_at);
        self.state() != State::Closed || last.is_some_and(|at| now.saturating_since(at) < period)
    }

    /// Returns a ticket if this request may be sent to the primary, or `None` if the fallback has to decide.
    pub(in crate::stores) fn ask(&mut self, now: Timestamp) -> (Option<Ticket>, Option<Change>) {
        let successes = match self.phase {
            Phase::Closed { .. } => return (Some(self.current), None),
            Phase::Open { until } | Phase::HalfOpen { probe_until: Some(until), .. } if now < until => {
                return (None, None);
            }
            Phase::Open { .. } => 0,
            // No probe is running, or the last one has expired, so this request is the next probe.
            Phase::HalfOpen { successes, .. } => successes,
        };
        let change = self.enter(Phase::HalfOpen { successes, probe_until: Some(now.saturating_add(self.lease)) });
        (Some(self.current), (change.from != change.to).then_some(change))
    }

    /// Records that the primary answered in time.
    pub(in crate::stores) fn succeeded(&mut self, ticket: Ticket, now: Timestamp) -> Option<Change> {
        if ticket != self.current {
            return None;
        }
        match &mut self.phase {
            Phase::Closed { score } => *score = score.saturating_sub(1),
            Phase::HalfOpen { successes, probe_until } => {
                *successes += 1;
                *probe_until = None;
                if *successes >= Self::SUCCESSES_TO_CLOSE {
                    self.closed_at = Some(now);
                    return Some(self.enter(Phase::Closed { score: 0 }));
                }
            }
            Phase::Open { .. } => {}
        }
        None
    }

    /// Records that the primary returned an error or timed out. `random` provides the jitter for the cool-off, and must
    /// be uniformly distributed.
    pub(in crate::stores) fn failed(&mut self, ticket: Ticket, now: Timestamp, random: u64) -> Option<Change> {
        self.failed_at = Some(now);
        if ticket != self.current {
            return None;
        }
        match &mut self.phase {
            Phase::Closed { score } => {
                *score = score.saturating_add(Self::FAILURE_WEIGHT);
                if *score <= (Self::FAILURES_TO_OPEN - 1) * Self::FAILURE_WEIGHT {
                    return None;
                }
                // Double the cool-off if the primary failed again soon after recovering. Otherwise, reset the cool-off.
                let flapped = self.closed_at.is_some_and(|at| now.saturating_since(at) < self.cool_off());
                self.flaps = if flapped { self.flaps.saturating_add(1) } else { 0 };
            }
            // A failed probe does not count as a flap, so a long outage does not increase the cool-off.
            Phase::HalfOpen { .. } => {}
            Phase::Open { .. } => return None,
        }
        let until = now.saturating_add(self.jittered(random));
        Some(self.enter(Phase::Open { until }))
    }

    /// Records that the call was dropped before the primary answered. This is neither a success nor a failure.
    pub(super) fn abandoned(&mut self, ticket: Ticket) {
        if ticket == self.current
            && let Phase::HalfOpen { probe_until, .. } = &mut self.phase
        {
            *probe_until = None;
        }
    }

    fn enter(&mut self, phase: Phase) -> Change {
        let from = self.state();
        self.phase = phase;
        self.current.0 += 1;
        Change { from, to: self.state() }
    }

    /// Returns the current cool-off, which doubles each time the breaker reopens soon after closing, up to a cap.
    fn cool_off(&self) -> Duration {
        let factor = 1_u32.checked_shl(self.flaps).unwrap_or(u32::MAX);
        self.cool_off * factor.min(Self::MAX_GROWTH)
    }

    /// Returns the current cool-off, shortened at random by up to a fifth.
    fn jittered(&self, random: u64) -> Duration {
        let full = self.cool_off();
        let part = (u128::from(random) * (full / Self::JITTER).as_nanos()) >> 64;
        full.saturating_sub(Duration::from_nanos(u64::try_from(part).unwrap_or(u64::MAX)))
    }
}
