//! Limiters whose type is known only at run time.

use std::{error::Error, fmt, sync::Arc, time::Duration};

use crate::bucket::Decision;

use super::{Answer, Op, Policy, RateLimiter, ScopeHandle};

/// A type-erased [`RateLimiter`]. Use it to keep different limiters in one list, or to choose a limiter at run time.
///
/// Clones share the limiter. If the limiter answers immediately, [`call_now`](RateLimiter::call_now) costs one virtual
/// call and no allocation. If several such limiters apply to a request, they decide one after the other, never
/// [in one step](RateLimiter::decide_all_now).
///
/// ```
/// use peerlimit::{DynRateLimiter, Limiter, Quota, RateLimiter};
///
/// # async fn run() -> Result<(), peerlimit::DynError> {
/// let limiter = Limiter::local(Quota::per_second(100));
/// // A list may also contain stores, which have other types.
/// let tiers = [
///     DynRateLimiter::new(limiter.scope("free", Quota::per_minute(5))),
///     DynRateLimiter::new(limiter),
/// ];
/// assert!(tiers[0].decide(b"ann", 1).await?.allowed);
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct DynRateLimiter(Arc<dyn Erased>);

impl DynRateLimiter {
    /// Erases the type of `limiter`.
    pub fn new<L: RateLimiter + Send + Sync + 'static>(limiter: L) -> Self {
        Self(Arc::new(limiter))
    }
}

impl fmt::Debug for DynRateLimiter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("DynRateLimiter").field(&self.0.policy()).finish()
    }
}

impl RateLimiter for DynRateLimiter {
    type Error = DynError;
    type Deciding = Answer<DynError>;

    fn call(&self, op: Op, key: &[u8], permits: u64) -> Answer<DynError> {
        self.0.call(op, key, permits)
    }

    fn call_now(&self, op: Op, key: &[u8], permits: u64) -> Option<Result<Decision, DynError>> {
        self.0.call_now(op, key, permits)
    }

    fn policy(&self) -> Policy {
        self.0.policy()
    }

    fn policy_for(&self, key: &[u8]) -> Policy {
        self.0.policy_for(key)
    }

    fn has_lockout(&self) -> bool {
        self.0.has_lockout()
    }

    fn decide_refundable(&self, key: &[u8], cost: u64) -> Answer<DynError> {
        self.0.decide_refundable(key, cost)
    }

    fn decide_refundable_now(&self, key: &[u8], cost: u64) -> Option<Result<Decision, DynError>> {
        self.0.decide_refundable_now(key, cost)
    }

    fn count_peek(&self, key: &[u8], cost: u64, decision: &Decision) {
        self.0.count_peek(key, cost, decision);
    }

    fn apply_quota(&self, key: &[u8]) {
        self.0.apply_quota(key);
    }

    fn confirm(&self, key: &[u8], permits: u64) {
        self.0.confirm(key, permits);
    }

    fn refund_after(&self, key: &[u8], permits: u64, admission: Decision, age: Duration) -> Answer<DynError> {
        self.0.refund_after(key, permits, admission, age)
    }

    fn refund_after_now(
        &self,
        key: &[u8],
        permits: u64,
        admission: Decision,
        age: Duration,
    ) -> Option<Result<Decision, DynError>> {
        self.0.refund_after_now(key, permits, admission, age)
    }

    fn refund_clock(&self) -> Option<Duration> {
        self.0.refund_clock()
    }

    fn as_scope_handle(&self) -> Option<&dyn ScopeHandle> {
        self.0.as_scope_handle()
    }
}

/// The object-safe form of [`RateLimiter`], with boxed errors and futures.
trait Erased: Send + Sync {
    fn call(&self, op: Op, key: &[u8], permits: u64) -> Answer<DynError>;
    fn call_now(&self, op: Op, key: &[u8], permits: u64) -> Option<Result<Decision, DynError>>;
    fn policy(&self) -> Policy;
    fn policy_for(&self, key: &[u8]) -> Policy;
    fn has_lockout(&self) -> bool;
    fn decide_refundable(&self, key: &[u8], cost: u64) -> Answer<DynError>;
    fn decide_refundable_now(&self, key: &[u8], cost: u64) -> Option<Result<Decision, DynError>>;
    fn count_peek(&self, key: &[u8], cost: u64, decision: &Decision);
    fn apply_quota(&self, key: &[u8]);
    fn confirm(&self, key: &[u8], permits: u64);
    fn refund_after(&self, key: &[u8], permits: u64, admission: Decision, age: Duration) -> Answer<DynError>;
    fn refund_after_now(
        &self,
        key: &[u8],
        permits: u64,
        admission: Decision,
        age: Duration,
    ) -> Option<Result<Decision, DynError>>;
    fn refund_clock(&self) -> Option<Duration>;
    fn as_scope_handle(&self) -> Option<&dyn ScopeHandle>;
}

impl<L: RateLimiter + Send + Sync> Erased for L {
    fn call(&self, op: Op, key: &[u8], permits: u64) -> Answer<DynError> {
        let deciding = RateLimiter::call(self, op, key, permits);
        Box::pin(async move { deciding.await.map_err(DynError::new) })
    }

    fn call_now(&self, op: Op, key: &[u8], permits: u64) -> Option<Result<Decision, DynError>> {
        RateLimiter::call_now(self, op, key, permits).map(|answer| answer.map_err(DynError::new))
    }

    fn policy(&self) -> Policy {
        RateLimiter::policy(self)
    }

    fn policy_for(&self, key: &[u8]) -> Policy {
        RateLimiter::policy_for(self, key)
    }

    fn has_lockout(&self) -> bool {
        RateLimiter::has_lockout(self)
    }

    fn decide_refundable(&self, key: &[u8], cost: u64) -> Answer<DynError> {
        let deciding = RateLimiter::decide_refundable(self, key, cost);
        Box::pin(async move { deciding.await.map_err(DynError::new) })
    }

    fn decide_refundable_now(&self, key: &[u8], cost: u64) -> Option<Result<Decision, DynError>> {
        RateLimiter::decide_refundable_now(self, key, cost).map(|answer| answer.map_err(DynError::new))
    }

    fn count_peek(&self, key: &[u8], cost: u64, decision: &Decision) {
        RateLimiter::count_peek(self, key, cost, decision);
    }

    fn apply_quota(&self, key: &[u8]) {
        RateLimiter::apply_quota(self, key);
    }

    fn confirm(&self, key: &[u8], permits: u64) {
        RateLimiter::confirm(self, key, permits);
    }

    fn refund_after(&self, key: &[u8], permits: u64, admission: Decision, age: Duration) -> Answer<DynError> {
        let deciding = RateLimiter::refund_after(self, key, permits, admission, age);
        Box::pin(async move { deciding.await.map_err(DynError::new) })
    }

    fn refund_after_now(
        &self,
        key: &[u8],
        permits: u64,
        admission: Decision,
        age: Duration,
    ) -> Option<Result<Decision, DynError>> {
        RateLimiter::refund_after_now(self, key, permits, admission, age).map(|answer| answer.map_err(DynError::new))
    }

    fn refund_clock(&self) -> Option<Duration> {
        RateLimiter::refund_clock(self)
    }

    fn as_scope_handle(&self) -> Option<&dyn ScopeHandle> {
        RateLimiter::as_scope_handle(self)
    }
}

/// The error of a [`DynRateLimiter`]. It wraps the limiter's own error, and displays the same text.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct DynError(Box<dyn Error + Send + Sync>);

impl DynError {
    fn new(error: impl Error + Send + Sync + 'static) -> Self {
        let error: Box<dyn Error + Send + Sync> = Box::new(error);
        // The error of a nested `DynRateLimiter` is already a `DynError`. Do not wrap it again.
        match error.downcast::<Self>() {
            Ok(inner) => *inner,
            Err(error) => Self(error),
        }
    }

    /// Returns the limiter's own error, for downcasting.
    #[must_use]
    pub fn get(&self) -> &(dyn Error + Send + Sync + 'static) {
        &*self.0
    }
}
