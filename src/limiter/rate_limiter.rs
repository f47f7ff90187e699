//! Implements [`RateLimiter`] for [`Limiter`] and [`Scope`], which answer immediately and cannot fail.

use std::{
    convert::Infallible,
    future::{Ready, ready},
};

use crate::{
    bucket::Decision,
    rate_limiter::{Ask, Op, Policy, RateLimiter, Refill},
};

use super::{Limiter, Scope, check::decide_together};

impl Scope {
    // Kept out of line so that `call_now` stays small and gets inlined, which saves a copy of the decision.
    #[inline(never)]
    pub(super) fn perform(&self, op: Op, key: &[u8], permits: u64) -> Decision {
        match op {
            Op::Decide { keep: 0 } => self.check_n(key, permits),
            Op::Decide { keep } => self.check_keeping(key, permits, keep),
            Op::Peek => self.peek_n(key, permits),
            Op::Charge | Op::Refund => self.corrected(op, key, permits),
        }
    }
}

impl RateLimiter for Scope {
    type Error = Infallible;
    type Deciding = Ready<Result<Decision, Infallible>>;

    fn call(&self, op: Op, key: &[u8], permits: u64) -> Self::Deciding {
        ready(Ok(self.perform(op, key, permits)))
    }

    #[inline(always)]
    fn call_now(&self, op: Op, key: &[u8], permits: u64) -> Option<Result<Decision, Infallible>> {
        Some(Ok(self.perform(op, key, permits)))
    }

    fn decide_all_now(asks: &mut [Ask<'_, Self>]) -> bool {
        decide_together(asks, |scope| scope)
    }

    fn policy(&self) -> Policy {
        Policy { name: self.name(), quota: self.quota(), refill: Refill::Steady }
    }
}

impl RateLimiter for Limiter {
    type Error = Infallible;
    type Deciding = Ready<Result<Decision, Infallible>>;

    fn call(&self, op: Op, key: &[u8], permits: u64) -> Self::Deciding {
        self.default.call(op, key, permits)
    }

    #[inline(always)]
    fn call_now(&self, op: Op, key: &[u8], permits: u64) -> Option<Result<Decision, Infallible>> {
        self.default.call_now(op, key, permits)
    }

    fn decide_all_now(asks: &mut [Ask<'_, Self>]) -> bool {
        decide_together(asks, Self::default_scope)
    }

    fn policy(&self) -> Policy {
        self.default.policy()
    }
}
