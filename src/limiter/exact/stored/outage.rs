//! What a node does with an operation that Redis has not answered.

use std::mem;

use crate::{
    bucket::{Basis, CountKind, Decision, Gcra, Quota, Reason},
    limiter::exact::{Caller, OnTimeout, OwnerTimeout},
    rate_limiter::{Op, Purpose},
    stores::redis::{FailedCall, RedisError, apply_to_count},
    table::Terms,
};

use super::{StoredKey, calls::Operation};

impl StoredKey<'_> {
    /// Applies the handle's [`OnTimeout`], and chooses what becomes of the call. The result still has to be concluded.
    pub(super) fn after_failure(
        &self,
        terms: &mut Terms<'_>,
        operation: Operation,
        mut failed: Box<FailedCall>,
    ) -> Result<Decision, OwnerTimeout> {
        let Operation { op, permits, purpose, .. } = operation;
        if purpose == Purpose::Settlement(Basis::UsualCount) {
            failed.drop_local_count();
        }
        let on_timeout = if terms.is_shadow() { OnTimeout::Decide } else { self.exact.on_timeout };
        match (on_timeout, op) {
            (OnTimeout::Decide, Op::Decide { .. }) => return Ok(self.decide_in_outage(terms, operation, failed)),
            (OnTimeout::Decide, Op::Peek) => return Ok(self.perform_locally(terms, op, permits)),
            (OnTimeout::Decide, Op::Refund) => return Ok(self.refund_in_outage(terms, operation, failed)),
            (OnTimeout::Decide | OnTimeout::Refuse, Op::Charge) => {
                return Ok(self.charge_in_outage(terms, operation, failed));
            }
            (_, Op::Peek) => {}
            (_, Op::Decide { .. }) => failed.withdraw(),
            // The caller gets an error, and may repeat the call.
            (OnTimeout::Fail, _) if purpose == Purpose::Direct => {}
            // A late reset would erase the requests since.
            _ if operation.is_reset() => {}
            (_, Op::Charge | Op::Refund) => failed.deliver(),
        }
        let error = self.exact.timed_out();
        if on_timeout == OnTimeout::Fail {
            return Err(error);
        }
        let refusal = Decision::refuse(terms.meter.gcra.burst(), 0, error.timeout, Some(error.timeout));
        Ok(refusal.because(Reason::OwnerTimeout).by(terms.meter.name))
    }

    fn decide_in_outage(&self, terms: &mut Terms<'_>, request: Operation, failed: Box<FailedCall>) -> Decision {
        let decision = self.perform_locally(terms, request.op, request.permits);
        // A refund of this admission stays on the node, so Redis would keep the whole estimate.
        let is_estimate = self.exact.caller == Caller::MayRefund || request.purpose == Purpose::Provisional;
        if !decision.allowed || is_carried(terms) || is_estimate {
            failed.withdraw();
        }
        decision
    }

    fn charge_in_outage(&self, terms: &mut Terms<'_>, charge: Operation, failed: Box<FailedCall>) -> Decision {
        let is_carried = is_carried(terms);
        let is_delivered = match charge.purpose {
            // A full or read-only Redis still admits peeks. Only a local count makes them fail.
            _ if is_carried && failed.is_rejected() => false,
            Purpose::Settlement(basis) => basis != Basis::LocalCount,
            // Direct charges go on through an outage of any length, which only the local count outlasts.
            Purpose::Direct | Purpose::Provisional => self.exact.is_strict() && (failed.may_count() || !is_carried),
        };
        if is_delivered {
            failed.deliver();
        } else if is_carried {
            failed.withdraw();
        }
        self.perform_locally(terms, Op::Charge, if is_delivered && is_carried { 0 } else { charge.permits })
    }

    /// Gives permits back on the node or in Redis, but never in both places.
    fn refund_in_outage(&self, terms: &mut Terms<'_>, refund: Operation, failed: Box<FailedCall>) -> Decision {
        let are_permits_local = match refund.purpose {
            Purpose::Settlement(basis) => basis == Basis::LocalCount,
            Purpose::Direct | Purpose::Provisional => terms.used(self.exact.scope.clock()).0 > 0,
        };
        // A stalled Redis holds calls with the present local count, and would ignore a lower count afterwards.
        let is_stalled = matches!(failed.error, RedisError::Timeout { .. });
        if are_permits_local && !is_stalled && !failed.may_count() {
            return self.perform_locally(terms, Op::Refund, refund.permits);
        }
        if !refund.is_reset() {
            failed.deliver();
        }
        self.perform_locally(terms, Op::Refund, 0)
    }

    fn perform_locally(&self, terms: &mut Terms<'_>, op: Op, permits: u64) -> Decision {
        let clock = self.exact.scope.clock();
        let decision = match op {
            _ if is_carried(terms) => self.count_locally(terms, op, permits).by(terms.meter.name),
            Op::Decide { .. } => terms.attempt(permits, clock),
            Op::Peek => self.exact.scope.shared.table.peek(&terms.meter, terms.digest, permits, clock),
            Op::Charge => terms.charge(permits, clock),
            Op::Refund => terms.refund(permits, clock),
        };
        Decision { basis: Basis::LocalCount, ..terms.describe(decision, clock) }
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

/// Returns whether later calls carry the local count to Redis. They do so in calendar windows and fixed windows.
pub(super) fn is_carried(terms: &Terms<'_>) -> bool {
    match terms.kind() {
        CountKind::Window(_) => true,
        CountKind::Bucket | CountKind::Segment(_) => false,
    }
}
