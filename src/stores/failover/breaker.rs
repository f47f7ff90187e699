//! The circuit breaker: a state machine that gets the time and random numbers from its callers.
//!
//! It follows the circuit breaker in M. Nygard, *Release It!* (2007), with two additions:
//!
//! - A probe without a result expires.
//! - The cool-off is the time for which the breaker stays open. It grows while the primary repeatedly fails and
//!   recovers.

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

/// A change of state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Change {
    pub(super) from: State,
    pub(super) to: State,
}

/// Permission for one call to the primary. The caller reports the result together with the ticket. If the breaker has
/// changed its state or started another probe in the meantime, it ignores the result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Ticket(u64);

/// The state machine of the circuit breaker. It also works if the clock goes back.
#[derive(Clone, Debug)]
pub(super) struct Breaker {
    cool_off: Duration,
    /// Time after which a probe without a result counts as lost. The next probe may then start.
    lease: Duration,
    phase: Phase,
    /// Only a result with this ticket can change the state. Each change of state and each probe replaces the ticket.
    current: Ticket,
    /// How many times in a row the breaker opened again shortly after it had closed.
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
    /// Number of consecutive successful probes after which the breaker closes. The probes run one after the other, so
    /// the breaker closes after this many round trips at the earliest.
    const SUCCESSES_TO_CLOSE: u32 = 3;
    /// The longest cool-off, as a multiple of the configured cool-off.
    const MAX_GROWTH: u32 = 12;
    /// Weight of a failure; a success has the weight 1. Because a failure weighs twice as much, the breaker opens if,
    /// over a longer period, more than a third of all calls fail. It also opens after several consecutive failures.
    const FAILURE_WEIGHT: u32 = 2;
    /// The cool-off is shortened at random by up to 1/`JITTER`, so that replicas do not all probe at the same time.
    const JITTER: u32 = 5;

    /// Creates a closed breaker. `timeout` is the timeout of a call to the primary.
    pub(super) fn new(cool_off: Duration, timeout: Duration) -> Self {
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

    /// Returns the end of the period in which the fallback decides on all requests, or `None` if the breaker is closed.
    pub(super) const fn fallback_until(&self) -> Option<Timestamp> {
        match self.phase {
            Phase::Closed { .. } => None,
            Phase::Open { until } | Phase::HalfOpen { probe_until: Some(until), .. } => Some(until),
            Phase::HalfOpen { probe_until: None, .. } => Some(Timestamp::ZERO),
        }
    }

    /// Returns whether it is possible that the fallback decided on a request within the last `period`.
    pub(super) fn has_failed_within(&self, period: Duration, now: Timestamp) -> bool {
        let last = self.failed_at.max(self.closed_at);
        self.state() != State::Closed || last.is_some_and(|at| now.saturating_since(at) < period)
    }

    /// Returns a ticket if this request may be sent to the primary, or `None` if the fallback has to decide.
    pub(super) fn ask(&mut self, now: Timestamp) -> (Option<Ticket>, Option<Change>) {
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
    pub(super) fn succeeded(&mut self, ticket: Ticket, now: Timestamp) -> Option<Change> {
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

    /// Records that the primary returned an error or did not answer in time. `random` is a uniformly distributed
    /// number, which determines by how much the cool-off is shortened.
    pub(super) fn failed(&mut self, ticket: Ticket, now: Timestamp, random: u64) -> Option<Change> {
        self.failed_at = Some(now);
        if ticket != self.current {
            return None;
        }
        match &mut self.phase {
            Phase::Closed { score } => {
                *score = score.saturating_add(Self::FAILURE_WEIGHT);
                // The breaker stays closed after `FAILURES_TO_OPEN - 1` consecutive failures, and opens after one more.
                if *score <= (Self::FAILURES_TO_OPEN - 1) * Self::FAILURE_WEIGHT {
                    return None;
                }
                // If the primary failed again soon after it had recovered, the cool-off doubles, up to its maximum.
                // Otherwise, it returns to its initial value.
                let flapped = self.closed_at.is_some_and(|at| now.saturating_since(at) < self.cool_off());
                self.flaps = if flapped { self.flaps.saturating_add(1) } else { 0 };
            }
            // The primary is still down. `flaps` stays the same, so a long outage does not increase the cool-off.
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

    /// Returns the current cool-off. It doubles each time the breaker opens again shortly after closing, up to the
    /// maximum.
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
