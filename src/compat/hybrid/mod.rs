//! The predecessor of `stores::failover`. A [`Hybrid`] wraps a [`Failover`], and adds [`WhenBothFail`], a callback for
//! errors, and some counters.
//!
//! All items inherit the attributes `deprecated` and `doc(hidden)` from this module.

mod builder;
mod events;

use std::{
    fmt,
    future::{Ready, ready},
    sync::Arc,
    time::Duration,
};

use crate::{
    bucket::Decision,
    rate_limiter::{Answer, Op, Policy, RateLimiter},
    setting::InvalidSetting,
    stores::failover::Failover,
};

pub use crate::stores::failover::{FailoverError as HybridError, Failure, Side, State};
pub use builder::HybridBuilder;
pub use events::HybridStats;

use events::Events;

pub type HybridSettingsError = InvalidSetting;
pub type Deciding<P, F> = Answer<HybridError<<P as RateLimiter>::Error, <F as RateLimiter>::Error>>;

/// The answer of a [`Hybrid`] if neither limiter decides.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum WhenBothFail {
    /// The request is admitted, and the decision reports a full bucket.
    Open,
    /// The request is refused until the next probe of the primary, and for at least a second.
    Closed,
    /// The caller gets a [`HybridError`].
    #[default]
    Error,
}

pub struct Hybrid<P, F> {
    failover: Failover<P, F>,
    events: Arc<Events>,
    when_both_fail: WhenBothFail,
}

impl<P, F> Hybrid<P, F>
where
    P: RateLimiter + Send + Sync + 'static,
    F: RateLimiter + Send + Sync + 'static,
{
    pub fn new(primary: P, fallback: F) -> Self {
        HybridBuilder::new(primary, fallback).assemble()
    }

    pub fn builder(primary: P, fallback: F) -> HybridBuilder<P, F> {
        HybridBuilder::new(primary, fallback)
    }

    #[must_use]
    pub fn state(&self) -> State {
        self.failover.state()
    }

    #[must_use]
    pub fn stats(&self) -> HybridStats {
        self.events.stats(self.state(), self.failover.stats())
    }

    #[must_use]
    pub fn primary(&self) -> &P {
        self.failover.primary()
    }

    #[must_use]
    pub fn fallback(&self) -> &F {
        self.failover.fallback()
    }

    /// Applies [`WhenBothFail`] to an error of the [`Failover`].
    fn recover<E>(&self, error: E) -> Result<Decision, E> {
        let Policy { name, quota, .. } = self.primary().policy();
        let limit = quota.burst_size();
        match self.when_both_fail {
            WhenBothFail::Open => Ok(Decision::allow(limit, limit, Duration::ZERO).by(name)),
            WhenBothFail::Closed => {
                let wait = self.failover.until_next_probe().max(Duration::from_secs(1));
                Ok(Decision::refuse(limit, 0, wait, Some(wait)).by(name))
            }
            WhenBothFail::Error => Err(error),
        }
    }
}

impl<P, F> RateLimiter for Hybrid<P, F>
where
    P: RateLimiter + Send + Sync + 'static,
    F: RateLimiter + Send + Sync + 'static,
{
    type Error = HybridError<P::Error, F::Error>;
    type Deciding = Deciding<P, F>;

    fn call(&self, op: Op, key: &[u8], permits: u64) -> Self::Deciding {
        let deciding = self.failover.call(op, key, permits);
        if self.when_both_fail == WhenBothFail::Error {
            return deciding;
        }
        let hybrid = self.clone();
        Box::pin(async move { deciding.await.or_else(|error| hybrid.recover(error)) })
    }

    fn call_now(&self, op: Op, key: &[u8], permits: u64) -> Option<Result<Decision, Self::Error>> {
        Some(self.failover.call_now(op, key, permits)?.or_else(|error| self.recover(error)))
    }

    fn policy(&self) -> Policy {
        self.failover.policy()
    }

    fn policy_for(&self, key: &[u8]) -> Policy {
        self.failover.policy_for(key)
    }

    fn has_lockout(&self) -> bool {
        self.failover.has_lockout()
    }

    fn decide_refundable(&self, key: &[u8], cost: u64) -> Self::Deciding {
        let hybrid = self.clone();
        let deciding = self.failover.decide_refundable(key, cost);
        Box::pin(async move { deciding.await.or_else(|error| hybrid.recover(error)) })
    }

    fn decide_refundable_now(&self, key: &[u8], cost: u64) -> Option<Result<Decision, Self::Error>> {
        Some(self.failover.decide_refundable_now(key, cost)?.or_else(|error| self.recover(error)))
    }

    fn count_peek(&self, key: &[u8], cost: u64, decision: &Decision) {
        self.failover.count_peek(key, cost, decision);
    }

    fn apply_quota(&self, key: &[u8]) {
        self.failover.apply_quota(key);
    }

    fn confirm(&self, key: &[u8], permits: u64) {
        self.failover.confirm(key, permits);
    }

    fn refund_after(&self, key: &[u8], permits: u64, admission: Decision, age: std::time::Duration) -> Self::Deciding {
        let hybrid = self.clone();
        let deciding = self.failover.refund_after(key, permits, admission, age);
        Box::pin(async move { deciding.await.or_else(|error| hybrid.recover(error)) })
    }

    fn refund_after_now(
        &self,
        key: &[u8],
        permits: u64,
        admission: Decision,
        age: std::time::Duration,
    ) -> Option<Result<Decision, Self::Error>> {
        Some(self.failover.refund_after_now(key, permits, admission, age)?.or_else(|error| self.recover(error)))
    }

    fn refund_clock(&self) -> Option<std::time::Duration> {
        self.failover.refund_clock()
    }
}

impl<P, F> Clone for Hybrid<P, F> {
    fn clone(&self) -> Self {
        Self { failover: self.failover.clone(), events: Arc::clone(&self.events), when_both_fail: self.when_both_fail }
    }
}

impl<P, F> fmt::Debug for Hybrid<P, F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Hybrid").field(&self.failover).finish()
    }
}

/// A fallback that always fails, so that [`WhenBothFail`] applies while the primary is down.
#[derive(Clone, Copy, Debug)]
pub struct NoFallback(Policy);

impl NoFallback {
    pub fn of(primary: &impl RateLimiter) -> Self {
        Self(primary.policy())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("there is no fallback")]
pub struct NoFallbackError;

// Does not implement `call_now`. A `Failover` mirrors each admission with that method, and would count every attempt as
// a failure of the fallback.
impl RateLimiter for NoFallback {
    type Error = NoFallbackError;
    type Deciding = Ready<Result<Decision, NoFallbackError>>;

    fn call(&self, _: Op, _: &[u8], _: u64) -> Self::Deciding {
        ready(Err(NoFallbackError))
    }

    fn policy(&self) -> Policy {
        self.0
    }
}
