//! Costs that are added only once held permits cover them.

use std::{sync::Arc, time::Duration};

use tokio::{runtime::Handle, time::sleep};

use crate::{
    bucket::{Decision, Reason},
    rate_limiter::{Call, Decider as _, Op, Purpose, RateLimiter as _, Refill},
    spare_runtime::spare_runtime,
};

use super::{Account, Hold, Reservation, tasks::finish_if_dropped};

/// How long one call of `spend` waits at most. It covers a limit per minute, and the replacement of an owner.
const PATIENCE: Duration = Duration::from_secs(90);
/// The pause before a limiter that has failed is asked again.
const AFTER_FAILURE: Duration = Duration::from_millis(500);
/// The longest sleep, because a refund or an upgrade wakes no caller.
const RECHECK: Duration = Duration::from_secs(10);
/// A throttled stream waits for the permits that refill in this time. Single permits would cost many round trips.
const USEFUL_REFILL: Duration = Duration::from_secs(5);
/// That amount shrinks to nothing within this wait, so a stream that has waited long gets the next permits.
const HURRY_AFTER: Duration = Duration::from_secs(30);

/// Why [`Reservation::spend`] has added nothing. With `tower`, it converts into the `StatusCode` 429 or 503.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SpendError {
    /// A limit will not have the permits in time, as when the month is spent, or the key is banned or blocked.
    /// `remaining` includes the permits that the reservation holds, but has not spent.
    #[error("the limit {:?} has refused further permits", .0.policy)]
    Refused(Decision),
    /// A limit that fails closed has not answered in time. The key may well have permits.
    #[error("the rate limiter is unavailable")]
    Unavailable,
    /// The limiter is [closed](crate::Limiter::close), the reservation is settled, or its request was refused.
    #[error("the request was refused, its reservation is settled, or its limiter is closed")]
    Ended,
}

impl Reservation {
    /// Adds to the cost of the request, but only once held permits cover it. Call it before you deliver each part, and
    /// stop at an error. [Costs](crate::guide::reservations#selling-tokens) has examples.
    ///
    /// Within the held permits, the call asks no limiter. Beyond them, it holds another *piece*: as many permits as the
    /// request has reserved at first, or what is lacking if that is more. If the key has fewer left, its rest is enough.
    ///
    /// A refusal that ends soon, as under a limit per minute, only delays the call. So does an outage of a limit that
    /// fails closed. One call waits for at most 90 seconds. In a token bucket, it waits for the permits of up to five
    /// seconds, which saves round trips. So use a window for a budget: a bucket that refills would only slow a stream.
    ///
    /// A piece is no request in the [statistics](crate::ScopeStats), and starts no lockout. If a limit fails open, its
    /// further pieces count at the settlement. After an error or a drop, new pieces stay held until then, at no cost.
    ///
    /// # Errors
    ///
    /// See [`SpendError`]. Nothing was added, so you may go on with a smaller cost.
    ///
    /// # Panics
    ///
    /// Panics if the call has to wait on a tokio runtime that has no timers.
    #[inline]
    pub async fn spend(&self, cost: u64) -> Result<(), SpendError> {
        if !self.0.is_empty() && add_if_held(&self.0, cost).is_ok() {
            return Ok(());
        }
        // Boxed, so that the future of each stream stays small.
        Box::pin(self.spend_in_new_pieces(cost)).await
    }

    async fn spend_in_new_pieces(&self, cost: u64) -> Result<(), SpendError> {
        self.0.first().ok_or(SpendError::Ended)?;
        for account in &self.0 {
            // An estimate no longer applies. Listed with this cost, the account misses no close.
            account.change(|state| _ = state.cost.get_or_insert(0));
            account.correct_if_closing();
        }
        let mut error = SpendError::Unavailable;
        tokio::select! {
            biased;
            held = self.hold_and_add(cost, &mut error) => held.ok_or(error),
            _ = pause(PATIENCE) => Err(error),
        }
    }

    /// Asks for pieces until the cost is added. Returns `None` if waiting is useless. `error` gets each failure.
    async fn hold_and_add(&self, cost: u64, error: &mut SpendError) -> Option<()> {
        let mut waited = Duration::ZERO;
        while let Err(account) = add_if_held(&self.0, cost) {
            let extending = Box::pin(Arc::clone(account).extend(cost, waited));
            let Err(failure) = finish_if_dropped(extending).await else { continue };
            *error = failure;
            let wait = match failure {
                SpendError::Refused(refusal) if refusal.reason() == Some(Reason::OverQuota) => refusal.retry_after?,
                SpendError::Unavailable => AFTER_FAILURE,
                SpendError::Refused(_) | SpendError::Ended => return None,
            };
            let left = PATIENCE.saturating_sub(waited);
            // The caller that has waited longest wakes first. Otherwise, the same few would get each new permit.
            let wait = Some(wait.saturating_add(left / 1_000)).filter(|wait| *wait < left)?.min(RECHECK);
            pause(wait).await?;
            waited += wait;
        }
        Some(())
    }
}

/// Adds the cost to all accounts, or returns the first one that cannot take it. The locks keep out clones and a close.
#[inline]
fn add_if_held(accounts: &[Arc<Account>], cost: u64) -> Result<(), &Arc<Account>> {
    let Some((account, others)) = accounts.split_first() else { return Ok(()) };
    let mut state = account.state.lock();
    if state.listing.is_none() || !matches!(state.lack(cost), Ok(None)) {
        return Err(account);
    }
    if !others.is_empty() {
        add_if_held(others, cost)?;
    }
    (state.cost, state.failure) = (Some(state.cost.unwrap_or(0).saturating_add(cost)), None);
    Ok(())
}

/// A number of permits, and their admission unless they are only lent.
type Piece = (u64, Option<Decision>);

/// Asks for a whole piece, and after a refusal for the key's rest, if that covers what is lacking for `cost`. `waited`
/// is how long the caller has slept.
pub(super) async fn ask(hold: &Hold, cost: u64, lack: u64, waited: Duration) -> Result<Piece, SpendError> {
    let Hold { limiter, key, keep, fails_closed, .. } = hold;
    let part = useful_amount(hold, waited);
    let (whole, useful) = (hold.piece.max(lack), part.unwrap_or(0).max(lack));
    let mut size = if waited.is_zero() { whole } else { useful };
    loop {
        let call = Call { op: Op::Decide { keep: *keep }, permits: size, purpose: Purpose::Piece };
        let answer = match limiter.answer_now(key, call) {
            Some(answer) => answer,
            None => limiter.answer(key, call).await,
        };
        let decision = match answer.inspect_err(|error| tracing::debug!(%error, "cannot hold a piece")) {
            Ok(decision) if !decision.exempt => decision,
            Err(_) if fails_closed.unwrap_or(limiter.policy().fails_closed) => return Err(SpendError::Unavailable),
            Ok(_) | Err(_) => return Ok((whole, None)),
        };
        // If other streams keep the bucket empty, a large cost must collect its permits as they do.
        let is_contended = !waited.is_zero() && useful == lack && decision.remaining / 2 <= hold.piece;
        let least = match decision.reason() {
            None => return Ok((size, Some(decision))),
            Some(Reason::OwnerTimeout) => return Err(SpendError::Unavailable),
            Some(Reason::OverQuota) if is_contended && let Some(part) = part => part.max(1),
            Some(Reason::OverQuota) if size > useful || decision.retry_after < Some(HURRY_AFTER) => useful,
            // A long wait for more than the lack could end a stream that needs only the lack.
            Some(Reason::OverQuota | Reason::CostAboveBurst) => lack,
            Some(_) => size,
        };
        if size <= least {
            let remaining = decision.limit.min(decision.remaining.saturating_add(cost.saturating_sub(lack)));
            return Err(SpendError::Refused(Decision { remaining, ..decision }));
        }
        size = decision.remaining.clamp(least, size - 1);
    }
}

/// Returns the number of permits that are worth a wait. A window has none, because its whole rest is for sale.
fn useful_amount(hold: &Hold, waited: Duration) -> Option<u64> {
    let policy = hold.limiter.policy_for(&hold.key);
    let time = USEFUL_REFILL.mul_f64(HURRY_AFTER.saturating_sub(waited).div_duration_f64(HURRY_AFTER));
    let refilled = time.div_duration_f64(policy.quota.period()) * policy.quota.count() as f64;
    // A bucket that is full when the caller wakes has lost permits.
    let most = hold.piece.min(policy.quota.burst_size().saturating_sub(hold.keep) / 2);
    (policy.refill == Refill::Steady).then_some(most.min(refilled as u64))
}

/// Sleeps, also outside of tokio. Returns `None` if no runtime can start.
async fn pause(time: Duration) -> Option<()> {
    let runtime = Handle::try_current().or_else(|_| spare_runtime()).ok()?;
    // The guard of `enter` ends with this statement.
    let sleeping = (runtime.enter(), sleep(time)).1;
    sleeping.await;
    Some(())
}
