//! What a node does with an operation that Redis has not answered.

use std::mem;

use crate::{
    bucket::{Decision, Gcra, Quota, Reason},
    limiter::exact::{OnTimeout, OwnerTimeout},
    rate_limiter::Op,
    stores::redis::{RedisError, apply_to_count},
    table::Terms,
};

use super::StoredKey;

impl StoredKey<'_> {
    /// Applies the handle's [`OnTimeout`]. The result still has to be concluded.
    pub(super) fn after_failure(
        &self,
        terms: &mut Terms<'_>,
        op: Op,
        permits: u64,
        error: &RedisError,
    ) -> Result<Decision, OwnerTimeout> {
        let (exact, clock) = (self.exact, self.exact.scope.clock());
        let on_timeout = if terms.is_shadow() { OnTimeout::Decide } else { exact.on_timeout };
        let permits = match (on_timeout, op, error) {
            (OnTimeout::Fail, ..) => return Err(exact.timed_out()),
            (OnTimeout::Refuse, Op::Decide { .. } | Op::Peek | Op::Refund, _) => {
                let refusal = Decision::refuse(terms.meter.gcra.burst(), 0, exact.timeout, Some(exact.timeout));
                return Ok(refusal.because(Reason::OwnerTimeout).by(terms.meter.name));
            }
            // Redis may still apply the refund, and the permits would then be given back twice.
            (_, Op::Refund, RedisError::Timeout { .. }) => 0,
            _ => permits,
        };
        Ok(match op {
            _ if terms.window_range().is_some() => {
                let decision = self.count_locally(terms, op, permits);
                terms.describe(decision.by(terms.meter.name), clock)
            }
            Op::Decide { .. } => {
                // Redis never gets these permits. The reason marks the admission for its refund, and callers do not see it.
                let attempt = terms.attempt(permits, clock);
                if attempt.allowed { attempt.because(Reason::OwnerTimeout) } else { attempt }
            }
            Op::Peek => exact.scope.shared.table.peek(&terms.meter, terms.digest, permits, clock),
            Op::Charge => terms.charge(permits, clock),
            Op::Refund => terms.refund(permits, clock),
        })
    }

    /// Changes the local count of a window. Decides from the last answer of Redis, and what the nodes have counted since.
    fn count_locally(&self, terms: &mut Terms<'_>, op: Op, permits: u64) -> Decision {
        let clock = self.exact.scope.clock();
        let (local, _) = terms.used(clock);
        let used = self.store.last_counts.lock().get(self.count_id(terms)).map_or(local, |last| last.used(local));
        let permits = if op == Op::Refund { permits.min(local) } else { permits };
        let (_, decision) = apply_to_count(&terms.meter.gcra.whole(), used, op, permits);
        match op {
            Op::Decide { .. } if decision.allowed && permits > 0 => {
                // The table decides again, under a limit that leaves the same room. So concurrent requests cannot take
                // the same permit, and peers get the updates promptly when the key is nearly spent.
                let [interval, price, _, limit] = terms.meter.gcra.parts();
                let burst = (limit - used + local).min(Quota::MAX_BURST);
                let shifted = Gcra::from_parts([interval, price, burst * interval, burst], true);
                let gcra = mem::replace(&mut terms.meter.gcra, shifted);
                let attempt = terms.attempt(permits, clock);
                terms.meter.gcra = gcra;
                return Decision { limit, remaining: attempt.remaining.min(limit), ..attempt };
            }
            Op::Decide { .. } | Op::Peek => {}
            Op::Charge => _ = terms.charge(permits, clock),
            Op::Refund => _ = terms.refund(permits, clock),
        }
        decision
    }
}
