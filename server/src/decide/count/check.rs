//! One limit of a request, and its calls to the library.

use peerlimit::{Decision, Exact, Op, RateLimiter as _, Reason, Reservation};

use crate::decide::plans::Plan;

/// One limit of a descriptor, with the descriptor's cost.
pub(crate) struct Check<'a> {
    /// The descriptor's position in the request.
    pub(crate) position: usize,
    pub(crate) plan: &'a Plan,
    pub(crate) key: &'a [u8],
    pub(crate) cost: u64,
    pub(crate) is_refund: bool,
    /// It is equal for all limits of a descriptor.
    pub(crate) is_shadow: bool,
    /// `None` for an approximate limit.
    pub(crate) exact: Option<&'a Exact>,
    pub(crate) allows_debt: bool,
    /// The descriptor's group, if it is in quota mode.
    pub(crate) group: Option<u8>,
}

impl Check<'_> {
    /// Returns whether the limit cannot decide at the same instant as the others, so that it may need a refund.
    pub(super) fn must_reserve(&self) -> bool {
        self.exact.is_some() || self.group.is_some()
    }

    /// Returns what this instance's copy of the count would decide.
    pub(super) fn peek(&self) -> Decision {
        self.plan.local.peek_n(self.key, self.cost)
    }

    /// Prepares a peek that may refuse the request. A token bucket may still have the rate of a former limit.
    pub(super) fn apply_quota(&self) {
        match (self.plan.limit.burst, self.exact) {
            (Some(_), Some(exact)) => exact.apply_quota(self.key),
            (Some(_), None) => self.plan.local.apply_quota(self.key),
            (None, _) => {}
        }
    }

    pub(super) async fn call(&self, op: Op, permits: u64) -> Decision {
        if let Some(exact) = self.exact {
            return exact.call(op, self.key, permits).await.unwrap_or_else(|_| self.timed_out());
        }
        let Ok(decision) = self.plan.local.call(op, self.key, permits).await;
        decision
    }

    /// Decides on permits that may be refunded. After a timeout, there is no reservation.
    pub(super) async fn reserve(&self, permits: u64) -> (Decision, Option<Reservation>) {
        let reserved = match self.exact {
            Some(exact) => exact.reserve(self.key, permits).await.ok(),
            None => self.plan.local.reserve(self.key, permits).await.ok(),
        };
        reserved.map_or_else(|| (self.timed_out(), None), |(decision, reservation)| (decision, Some(reservation)))
    }

    /// Returns the count. That of an exact limit comes from its owner, if that answers in time.
    pub(super) async fn used(&self) -> u64 {
        if let Some(exact) = self.exact
            && let Ok(usage) = exact.usage(self.key).await
        {
            return usage.used;
        }
        self.plan.local.usage(self.key).used
    }

    fn timed_out(&self) -> Decision {
        let state = self.peek();
        Decision::refuse(state.limit, state.remaining, state.reset_after, None).because(Reason::OwnerTimeout)
    }
}
