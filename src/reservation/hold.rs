//! The permits that a request holds in one limit, and the calls that correct them.

use std::time::Duration;

use futures_util::future::join_all;
use smallvec::SmallVec;

use crate::{
    bucket::{Decision, Segment},
    rate_limiter::{Call, Decider as _, DynError, DynRateLimiter, Op, Policy, Purpose, RateLimiter, Refill},
};

use super::tasks::{Calls, in_background};

/// A copy of a key. Most keys, including the hash of a token, need no allocation.
pub(crate) type Key = SmallVec<u8, 32>;

/// The permits that a request has consumed for one key, in one or more pieces.
#[derive(Clone)]
pub(crate) struct Hold {
    pub(super) limiter: DynRateLimiter,
    pub(super) key: Key,
    pub(super) permits: u64,
    /// Permits that only the settlement charges, because the limit has failed open, or the key has become exempt.
    lent: u64,
    /// The cost that already counts towards a lockout. A long stream must not add all of it to its last window.
    pub(super) confirmed: u64,
    /// For each window with a piece: `permits` before its first piece, and its last admission. A refund must name the
    /// window of its permits. Never empty, and the newest first.
    pub(crate) windows: SmallVec<(u64, Admitted), 1>,
    /// The size of the first piece, and the usual size of the others.
    pub(super) piece: u64,
    /// The number of permits that each piece must leave in the bucket.
    pub(crate) keep: u64,
    /// The layer's choice, which replaces that of the limiter's policy.
    pub(crate) fails_closed: Option<bool>,
}

impl Hold {
    #[inline(always)]
    pub(crate) fn new(limiter: DynRateLimiter, key: Key, piece: u64, first: Admitted) -> Self {
        let permits = if first.admission.exempt { 0 } else { piece };
        let windows = SmallVec::inline([(0, first)]);
        Self { limiter, key, permits, lent: 0, confirmed: 0, windows, piece, keep: 0, fails_closed: None }
    }

    /// Returns what a request for `cost` permits holds, or `None` if it was refused.
    #[inline(always)]
    pub(crate) fn of<L>(limiter: L, key: Key, cost: u64, decision: Decision) -> Option<Self>
    where
        L: RateLimiter + Send + Sync + 'static,
    {
        let admitted = decision.allowed.then(|| Admitted::new(&limiter, decision))?;
        Some(Self::new(DynRateLimiter::new(limiter), key, cost, admitted))
    }

    /// Returns the admission of the last piece.
    #[inline]
    pub(super) fn admission(&self) -> &Decision {
        &self.windows[0].1.admission
    }

    /// Returns how many permits are lacking for `cost`. An exempt request stays free, even if its exemption ends.
    #[inline]
    pub(super) fn lack(&self, cost: u64) -> u64 {
        if self.admission().exempt { 0 } else { cost.saturating_sub(self.permits.saturating_add(self.lent)) }
    }

    /// Adds a further piece. One without an admission is lent.
    pub(super) fn add(&mut self, permits: u64, admitted: Option<Admitted>, policy: &Policy) {
        let Some(admitted) = admitted else { return self.lent = self.lent.saturating_add(permits) };
        // A store's own limiter names no window, so only their age tells which permits have expired.
        let is_timed = policy.refill == Refill::Window && admitted.admission.window == 0;
        let segment = |at: Duration| (at.div_duration_f64(policy.quota.period()) * Segment::PER_PERIOD as f64) as u64;
        let place = |of: &Admitted| (of.admission.window, of.admission.basis, is_timed.then(|| of.at.map(segment)));
        if place(&admitted) == place(&self.windows[0].1) {
            self.windows[0].1 = admitted;
        } else {
            // The older segments of a sliding window have expired.
            self.windows.truncate(Segment::PER_PERIOD as usize);
            self.windows.insert(0, (self.permits, admitted));
        }
        self.permits = self.permits.saturating_add(permits);
    }
}

/// What a settlement needs to know about an admitted request.
#[derive(Clone, Copy)]
pub(crate) struct Admitted {
    pub(crate) admission: Decision,
    /// The limiter's [`refund_clock`](crate::Decider::refund_clock), soon after the admission.
    pub(crate) at: Option<Duration>,
}

impl Admitted {
    pub(crate) fn new(limiter: &impl RateLimiter, admission: Decision) -> Self {
        Self { admission, at: limiter.refund_clock() }
    }

    /// Returns the charge or refund that corrects the cost of the request. Create it just before it is sent.
    pub(crate) fn settlement(&self, limiter: &impl RateLimiter, (op, permits): (Op, u64)) -> Call {
        let age = self.at.and_then(|at| limiter.refund_clock()?.checked_sub(at)).unwrap_or_default();
        Call { op, permits, purpose: Purpose::Settlement { admission: self.admission, age } }
    }
}

/// Corrects the holds to `cost`, their newest permits first. Returns the calls that limiters do not answer immediately.
pub(super) fn correct(holds: &[Hold], cost: u64) -> Option<Calls> {
    let mut waiting = Vec::new();
    for Hold { limiter, key, permits, windows, .. } in holds.iter().filter(|hold| !hold.admission().exempt) {
        let (mut end, mut cost) = (*permits, cost);
        for (start, admitted) in windows {
            let start = end.min(*start);
            if let Some(correction) = Op::correction(end, cost.max(start)) {
                match limiter.answer_now(key, admitted.settlement(limiter, correction)) {
                    Some(answer) => log_failure(answer),
                    None => waiting.push((limiter.clone(), key.clone(), *admitted, correction)),
                }
            }
            (end, cost) = (start, cost.min(start));
        }
    }
    if waiting.is_empty() {
        return None;
    }
    Some(Box::new(move || {
        let answers = join_all(waiting.iter().map(|(to, key, of, change)| to.answer(key, of.settlement(to, *change))));
        Box::pin(async move { answers.await.into_iter().for_each(log_failure) })
    }))
}

/// Records the final cost of a refundable request, if the limiter needs it. Never waits.
#[inline]
pub(crate) fn confirm(limiter: &impl RateLimiter, key: &[u8], call: Call) {
    let is_reserved = matches!(call.purpose, Purpose::Confirmation { is_reserved: true, .. });
    let is_needed = |policy: Policy| policy.has_lockout || (is_reserved && policy.life.is_some());
    // Each scope needs the cost of a reservation. Its immediate answer is cheaper than its policy.
    let is_due = call.permits > 0 && (is_reserved || is_needed(limiter.policy()));
    if is_due && limiter.answer_now(key, call).is_none() && is_needed(limiter.policy()) {
        let answer = limiter.answer(key, call);
        in_background(Box::new(|| Box::pin(answer)));
    }
}

fn log_failure(answer: Result<Decision, DynError>) {
    if let Err(error) = answer {
        tracing::debug!(%error, "rate limiter unavailable; keeping the estimated cost");
    }
}
