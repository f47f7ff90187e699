//! Limiters that a user could write, with only the methods that the compiler requires.

use std::{future::ready, time::Duration};

use peerlimit::{Answer, Call, Decider, Decision, DynError, DynRateLimiter, Policy, Refill};

use crate::http::StoreError;

use super::settings::AMPLE;

/// A wrapper that passes each call on.
pub struct Forwarding(pub DynRateLimiter);

impl Decider for Forwarding {
    type Error = DynError;
    type Deciding = <DynRateLimiter as Decider>::Deciding;

    fn answer(&self, key: &[u8], call: Call) -> Self::Deciding {
        self.0.answer(key, call)
    }

    fn answer_now(&self, key: &[u8], call: Call) -> Option<Result<Decision, DynError>> {
        self.0.answer_now(key, call)
    }

    fn describe(&self, key: Option<&[u8]>) -> Policy {
        self.0.describe(key)
    }

    fn refund_clock(&self) -> Option<Duration> {
        self.0.refund_clock()
    }
}

/// A wrapper that never answers immediately, and calls its limiter only when its future is polled.
pub struct Awaiting(pub DynRateLimiter);

impl Decider for Awaiting {
    type Error = DynError;
    type Deciding = Answer<DynError>;

    fn answer(&self, key: &[u8], call: Call) -> Self::Deciding {
        let (limiter, key) = (self.0.clone(), key.to_vec());
        Box::pin(async move { limiter.answer(&key, call).await })
    }

    fn answer_now(&self, _: &[u8], _: Call) -> Option<Result<Decision, DynError>> {
        None
    }

    fn describe(&self, key: Option<&[u8]>) -> Policy {
        self.0.describe(key)
    }

    fn refund_clock(&self) -> Option<Duration> {
        self.0.refund_clock()
    }
}

/// A store that fails each call.
pub struct DeadStore;

impl Decider for DeadStore {
    type Error = StoreError;
    type Deciding = Answer<StoreError>;

    fn answer(&self, _: &[u8], _: Call) -> Self::Deciding {
        Box::pin(ready(Err(StoreError)))
    }

    fn answer_now(&self, _: &[u8], _: Call) -> Option<Result<Decision, StoreError>> {
        None
    }

    fn describe(&self, _: Option<&[u8]>) -> Policy {
        Policy::new("dead", AMPLE, Refill::Window)
    }

    fn refund_clock(&self) -> Option<Duration> {
        None
    }
}
