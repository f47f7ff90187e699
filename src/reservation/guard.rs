//! The refunds of a request that ends before it has passed all its limits.

use std::mem::DropGuard;

use crate::{bucket::Decision, rate_limiter::RateLimiter};

use super::{
    hold::{Hold, correct},
    tasks::{Home, finish_if_dropped, in_background},
};

/// The permits of the limits that a request has passed so far. Dropping the guard refunds them.
pub(crate) struct RefundGuard(Vec<Hold>, Home);

impl RefundGuard {
    /// Call this on the request's runtime, which then also makes the refunds of a guard that is dropped elsewhere.
    pub(crate) fn new(holds: impl IntoIterator<Item = Hold>) -> Self {
        Self(Vec::from_iter(holds), Home::current())
    }

    /// Leaves the permits charged.
    pub(crate) fn disarm(mut self) {
        self.0.clear();
    }
}

impl Drop for RefundGuard {
    fn drop(&mut self) {
        if let Some(calls) = correct(&self.0, 0) {
            self.1.spawn(calls);
        }
    }
}

/// Refunds the permits, and waits for the limiters. The refunds finish even if this future is dropped meanwhile.
pub(crate) async fn refund(holds: &[Hold]) {
    if let Some(calls) = correct(holds, 0) {
        finish_if_dropped(calls()).await;
    }
}

/// Awaits the decision on a request that reserves `permits`. If this future is dropped, a task awaits the decision, and
/// refunds it.
// Test: `client_that_leaves_during_the_decision_pays_nothing`.
pub(crate) async fn free_if_dropped<L>(
    limiter: &L,
    key: &[u8],
    permits: u64,
    deciding: L::Deciding,
) -> Result<Decision, L::Error>
where
    L: RateLimiter + Clone + Send + Sync + 'static,
{
    let mut deciding = DropGuard::new(Box::pin(deciding), |deciding| {
        let (limiter, key) = (limiter.clone(), key.into());
        let refunding = async move {
            let hold = deciding.await.ok().and_then(|decision| Hold::of(limiter, key, permits, decision));
            refund(hold.as_slice()).await;
        };
        in_background(Box::new(|| Box::pin(refunding)));
    });
    let answer = deciding.as_mut().await;
    drop(DropGuard::dismiss(deciding));
    answer
}
