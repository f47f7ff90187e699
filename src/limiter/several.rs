//! [`Configured::check_all`]: one request under several limits of any kind.
//!
//! Two owners cannot decide at one instant. So the limits decide one after the other, as in the middleware, and a
//! request that does not pass them all is refunded.

use smallvec::SmallVec;

use crate::{
    bucket::Decision,
    rate_limiter::{self, Admitted, Consumed, Op, Purpose, RateLimiter as _, RefundGuard},
};

use super::{
    Configured, OwnerTimeout,
    check::{Answer, FEW, ScopeLimit, UNLIMITED, decide_overall, overall},
};

impl Configured {
    /// Checks a request against several limits. It consumes one permit from each limit, or none at all.
    ///
    /// The limits may be ordinary, [exact](super::Exact), mostly local or in Redis, and may belong to different
    /// limiters. Each holds as well as it does alone, also in a burst.
    ///
    /// ```
    /// use peerlimit::{Configured, Limiter, Quota, Window};
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let limiter = Limiter::local(Quota::per_second(100));
    /// let minute = Configured::from(limiter.scope("minute", Quota::per_minute(60)).exact());
    /// let month = Configured::from(limiter.scope("month", Quota::per_calendar(1_000, Window::Month)).exact());
    ///
    /// let decision = Configured::check_all(&[(&minute, "acme"), (&month, "acme")]).await?;
    /// assert_eq!((decision.allowed, decision.policy, decision.remaining), (true, "minute", 59));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// Returns the first refusal, or else the admission with the fewest permits left. [`Decision::policy`] names that
    /// limit. The limits after a refusal are not asked, so **a later limit may need a longer wait** than `retry_after`.
    /// A limit in [shadow mode](super::Scope::set_shadow) refuses nothing, and its decision is returned if the request
    /// is over its quota. An empty list admits the request.
    ///
    /// If all limits are ordinary scopes of one limiter, this is [`Limiter::check_all`](super::Limiter::check_all),
    /// which returns the refusal with the longest wait.
    ///
    /// # The order of the limits
    ///
    /// The limits decide one after the other, so their round trips add up. A request that fits into the shares of
    /// mostly local limits does not wait.
    ///
    /// If a limit refuses the request, the call refunds the earlier limits. Until then, other requests cannot use these
    /// permits, and may be refused. So **start with the limit that is most likely to refuse.** Like a
    /// [reservation](crate::RateLimiter::reserve), a refusal starts a [lockout](crate::Rules::lockout) only if the
    /// requests that have passed all limits have used up the quota.
    ///
    /// # Cancellation
    ///
    /// If the future is dropped, the limits that have admitted the request are refunded. Only the limit that is deciding
    /// at that moment may stay charged.
    ///
    /// # Errors
    ///
    /// Returns an error if a limit has [`OnTimeout::Fail`](super::OnTimeout::Fail), and its owner does not answer in
    /// time. The earlier limits are then refunded.
    pub async fn check_all<K: AsRef<[u8]>>(limits: &[(&Self, K)]) -> Result<Decision, OwnerTimeout> {
        let checks: Checks<'_> =
            limits.iter().map(|(limit, key)| Check { limit, key: key.as_ref(), cost: 1 }).collect();
        decide(&checks).await
    }

    /// Decides like [`check_all`](Self::check_all), with a cost for each limit.
    ///
    /// # Errors
    ///
    /// Returns the errors of `check_all`.
    pub async fn check_all_n<K: AsRef<[u8]>>(limits: &[(&Self, K, u64)]) -> Result<Decision, OwnerTimeout> {
        let checks: Checks<'_> =
            limits.iter().map(|(limit, key, cost)| Check { limit, key: key.as_ref(), cost: *cost }).collect();
        decide(&checks).await
    }
}

/// One limit applied to one request.
struct Check<'a> {
    limit: &'a Configured,
    key: &'a [u8],
    cost: u64,
}

type Checks<'a> = SmallVec<[Check<'a>; FEW]>;

impl Check<'_> {
    /// Returns the limit's decision, unless it has to be awaited.
    fn ask_now(&self) -> Option<Result<Decision, OwnerTimeout>> {
        if self.limit.has_lockout() {
            self.limit.decide_refundable_now(self.key, self.cost)
        } else {
            self.limit.call_now(Op::Decide { keep: 0 }, self.key, self.cost)
        }
    }

    /// Under a lockout, even the last limit decides on a refundable request. Another call may list the limits in
    /// another order, and hold permits that it will refund.
    fn ask(&self, purpose: Purpose) -> rate_limiter::Answer<OwnerTimeout> {
        let _purpose = purpose.enter();
        if self.limit.has_lockout() {
            self.limit.decide_refundable(self.key, self.cost)
        } else {
            self.limit.decide(self.key, self.cost)
        }
    }
}

async fn decide(checks: &[Check<'_>]) -> Result<Decision, OwnerTimeout> {
    match decide_together(checks) {
        Some(decision) => Ok(decision),
        None => decide_in_order(checks).await,
    }
}

/// Decides at one instant, if all limits are ordinary scopes of one limiter.
fn decide_together(checks: &[Check<'_>]) -> Option<Decision> {
    let shared = checks.first()?.limit.scope.shared();
    if checks.iter().any(|check| check.limit.is_exact() || !check.limit.scope.belongs_to(shared)) {
        return None;
    }
    let limits = checks.iter().map(|&Check { limit, key, cost }| ScopeLimit {
        scope: &limit.scope,
        key,
        cost,
        keep: 0,
        is_refundable: false,
    });
    Some(decide_overall(shared, limits))
}

async fn decide_in_order(checks: &[Check<'_>]) -> Result<Decision, OwnerTimeout> {
    // The admissions of the first limits, in the order of `checks`.
    let mut passed = SmallVec::<[Admitted; FEW]>::new();
    for check in checks {
        let answer = match check.ask_now() {
            Some(answer) => answer,
            None => {
                let is_last = passed.len() + 1 == checks.len();
                let guard = refund_if_dropped(checks, &passed);
                let answer = check.ask(if is_last { Purpose::Direct } else { Purpose::Provisional }).await;
                guard.disarm();
                answer
            }
        };
        match answer {
            Ok(admission) if admission.allowed => passed.push(Admitted::new(check.limit, admission)),
            refusal_or_error => {
                // The caller's next request must find these permits.
                refund_if_dropped(checks, &passed).refund().await;
                return refusal_or_error;
            }
        }
    }
    Ok(confirm(checks, &passed))
}

/// Returns a guard for the permits of the limits that the request has passed.
fn refund_if_dropped(checks: &[Check<'_>], passed: &[Admitted]) -> RefundGuard {
    let charged = checks.iter().zip(passed).filter(|(check, admitted)| check.cost > 0 && !admitted.admission.exempt);
    let consumed = charged.map(|(check, admitted)| Consumed {
        limiter: check.limit.clone(),
        key: check.key.into(),
        permits: check.cost,
        admitted: Some(*admitted),
        confirms: false,
    });
    RefundGuard::new(consumed.collect())
}

/// Confirms the permits of a request that has passed all limits, and returns the decision that stands for the limits.
fn confirm(checks: &[Check<'_>], passed: &[Admitted]) -> Decision {
    let mut answers = SmallVec::<[Answer; FEW]>::new();
    for (check, &Admitted { admission, .. }) in checks.iter().zip(passed) {
        check.limit.confirm(check.key, check.cost);
        answers.push(Answer { decision: admission, is_enforced: !admission.exempt && !check.limit.scope.is_shadow() });
    }
    overall(&answers).unwrap_or(UNLIMITED)
}
