//! [`Limiter::check`] and its variants for costs, priorities, several keys and several limits.

use std::{sync::Arc, time::Duration};

use smallvec::SmallVec;

use crate::{
    bucket::{Decision, Timestamp},
    crdt::Digest,
    rate_limiter::Ask,
    table::{Override, Request},
};

use super::{Limiter, Scope, Shared};

impl Limiter {
    /// Requests one permit for `key`, and returns whether the request is admitted. Consumes the permit if so.
    #[inline]
    #[must_use = "the rate limit has no effect if the decision is ignored"]
    pub fn allow(&self, key: impl AsRef<[u8]>) -> bool {
        self.default.allow(key)
    }

    /// Requests one permit for `key`, and consumes it if the request is admitted.
    #[inline]
    pub fn check(&self, key: impl AsRef<[u8]>) -> Decision {
        self.default.check(key)
    }

    /// Requests `cost` permits for `key`, all or none, and consumes them if the request is admitted.
    ///
    /// A cost above the burst is always refused; see [`Decision::is_impossible`]. A cost of 0 consumes nothing, and is
    /// admitted unless the key is in debt.
    #[inline]
    pub fn check_n(&self, key: impl AsRef<[u8]>, cost: u64) -> Decision {
        self.default.check_n(key, cost)
    }

    /// Makes a low-priority request for `cost` permits. It is admitted only if it leaves at least `keep` permits for
    /// more important requests. The decision's `limit` and `remaining` exclude this reserve.
    ///
    /// ```
    /// use peerlimit::{Limiter, Quota};
    ///
    /// let limiter = Limiter::local(Quota::per_hour(100));
    /// // Background requests leave 40 of 100 permits to interactive ones.
    /// assert!(limiter.check_keeping("acme", 60, 40).allowed);
    /// assert!(!limiter.check_keeping("acme", 1, 40).allowed);
    /// assert!(limiter.check_n("acme", 40).allowed);
    /// ```
    pub fn check_keeping(&self, key: impl AsRef<[u8]>, cost: u64, keep: u64) -> Decision {
        self.default.check_keeping(key, cost, keep)
    }

    /// Requests one permit for each key. Returns the decisions in the order of the keys. If a key occurs twice, two
    /// permits are requested for it.
    ///
    /// Each key is decided independently: some requests may be admitted and others refused. If the buckets are not in
    /// the CPU cache, this is much faster than calling [`check`](Self::check) in a loop, because they are prefetched
    /// together.
    ///
    /// ```
    /// use peerlimit::{Limiter, Quota};
    ///
    /// let limiter = Limiter::local(Quota::per_minute(1));
    /// let decisions = limiter.check_many(&["a", "b", "a"]);
    /// assert_eq!(decisions.iter().map(|d| d.allowed).collect::<Vec<_>>(), [true, true, false]);
    /// ```
    #[must_use = "the rate limit has no effect if the decision is ignored"]
    pub fn check_many<K: AsRef<[u8]>>(&self, keys: &[K]) -> Vec<Decision> {
        self.default.check_many(keys)
    }

    /// Checks a request against several limits atomically. It consumes one permit from each limit, or none at all.
    ///
    /// If the request is refused, returns the decision of the limit with the longest wait. If it is admitted, returns
    /// the decision of the limit with the fewest permits left. [`Decision::policy`] names that limit's scope. An empty
    /// list admits the request.
    ///
    /// ```
    /// use peerlimit::{Limiter, Quota};
    ///
    /// let limiter = Limiter::local(Quota::per_minute(100));
    /// let user = limiter.scope("user", Quota::per_minute(2));
    /// let tenant = limiter.default_scope();
    /// assert!(limiter.check_all(&[(tenant, "acme"), (&user, "ann")]).allowed);
    /// assert_eq!(limiter.check_all(&[(tenant, "acme"), (&user, "ann")]).remaining, 0);
    /// let refused = limiter.check_all(&[(tenant, "acme"), (&user, "ann")]);
    /// assert_eq!((refused.allowed, refused.policy), (false, "user"));
    /// assert_eq!(tenant.peek("acme").remaining, 98);
    /// ```
    ///
    /// # Panics
    ///
    /// Panics if a scope belongs to another limiter.
    pub fn check_all<K: AsRef<[u8]>>(&self, limits: &[(&Scope, K)]) -> Decision {
        let limits = limits.iter().map(|(scope, key)| ScopeLimit { scope, key: key.as_ref(), cost: 1, keep: 0 });
        check_all(&self.shared, limits, |_| {})
    }

    /// Decides like [`check_all`](Self::check_all), with a cost for each key.
    ///
    /// # Panics
    ///
    /// Panics if a scope belongs to another limiter.
    pub fn check_all_n<K: AsRef<[u8]>>(&self, limits: &[(&Scope, K, u64)]) -> Decision {
        let limits = limits.iter().map(|(scope, key, n)| ScopeLimit { scope, key: key.as_ref(), cost: *n, keep: 0 });
        check_all(&self.shared, limits, |_| {})
    }

    /// Returns the decision that [`check`](Self::check) would make now, without consuming anything. `remaining`
    /// therefore still includes the permit that `check` would consume.
    #[inline]
    pub fn peek(&self, key: impl AsRef<[u8]>) -> Decision {
        self.default.peek(key)
    }
}

/// A limit that takes part in a combined decision.
struct ScopeLimit<'a> {
    scope: &'a Scope,
    key: &'a [u8],
    cost: u64,
    /// The number of permits that must remain after the request.
    keep: u64,
}

/// Maximum number of limits that are checked without a heap allocation.
const FEW: usize = 4;

/// Checks a request against several limits at one instant. Either all limits consume permits, or none does.
///
/// A blocked key refuses the whole request, even in shadow mode. Limits with an exempt key are skipped. Limits in
/// shadow mode are checked last, and consume permits only if the enforced limits admit the request. For each of them
/// that would refuse the request, `on_shadowed` gets the index of the limit.
fn check_all<'a>(
    shared: &Arc<Shared>,
    limits: impl Iterator<Item = ScopeLimit<'a>>,
    mut on_shadowed: impl FnMut(usize),
) -> Decision {
    let now = shared.clock.now();
    let mut requests: SmallVec<[Request; FEW]> = SmallVec::new();
    let mut enforced: SmallVec<[(&Scope, &[u8]); FEW]> = SmallVec::new();
    let mut in_shadow_mode: SmallVec<[(usize, ScopeLimit<'_>, Digest); FEW]> = SmallVec::new();
    let mut exempt = None;
    for (index, limit) in limits.enumerate() {
        let ScopeLimit { scope, key, cost, keep } = limit;
        assert!(Arc::ptr_eq(&scope.shared, shared), "scope {:?} belongs to another limiter", scope.name());
        let digest = scope.spec.digest(key);
        match scope.override_of(key) {
            Some(Override::Exempt) => exempt = Some(controlled(&limit, digest, now)),
            Some(Override::Blocked) => return controlled(&limit, digest, now),
            None if scope.is_shadow() => in_shadow_mode.push((index, limit, digest)),
            None => {
                requests.push(Request { rule: scope.spec.rule().keeping(keep), digest, cost });
                enforced.push((scope, key));
            }
        }
    }
    let decision = shared.table.decide_all(&requests, || shared.clock.now());
    if let Some(decision) = &decision {
        note(&enforced, &requests, decision);
    }
    if let Some(refused) = decision.filter(|decision| !decision.allowed) {
        return refused;
    }
    let (mut shadowed, mut shadow_decision) = (None, None);
    for (index, limit, digest) in in_shadow_mode {
        let decision = controlled(&limit, digest, now);
        if decision.shadowed {
            on_shadowed(index);
        }
        let kept = if decision.shadowed { &mut shadowed } else { &mut shadow_decision };
        *kept = kept.or(Some(decision));
    }
    let unlimited = || Decision::allow(u64::MAX, u64::MAX, Duration::ZERO);
    // If a scope in shadow mode would have refused the request, return its decision, so that the caller sees this.
    shadowed.or(decision).or(shadow_decision).or(exempt).unwrap_or_else(unlimited)
}

/// Decides on one limit separately from the others, and counts the decision.
fn controlled(limit: &ScopeLimit<'_>, digest: Digest, now: Timestamp) -> Decision {
    let ScopeLimit { scope, key, cost, keep } = *limit;
    let decision = scope.controlled(digest, key, cost, keep, now);
    scope.spec.tally().count(&decision);
    decision
}

/// Updates the statistics. An admission counts in every scope; a refusal counts only in the scope that refused.
fn note(enforced: &[(&Scope, &[u8])], requests: &[Request], decision: &Decision) {
    for ((scope, key), request) in enforced.iter().zip(requests) {
        if decision.allowed || decision.policy == scope.name() {
            scope.spec.tally().count(decision);
            scope.spec.controls().note(request.digest, key, request.cost, decision);
        }
    }
}

/// Decides on all limits in `asks` at one instant, and writes an answer for each. Returns `false` without deciding if
/// the scopes belong to different limiters.
pub(super) fn decide_together<L>(asks: &mut [Ask<'_, L>], scope: impl Fn(&L) -> &Scope) -> bool {
    let Some(first) = asks.first() else { return false };
    let shared = &scope(first.limiter).shared;
    if asks.iter().any(|ask| !Arc::ptr_eq(&scope(ask.limiter).shared, shared)) {
        return false;
    }
    let mut shadowed: SmallVec<[usize; FEW]> = SmallVec::new();
    let all = check_all(
        shared,
        asks.iter().map(|ask| ScopeLimit { scope: scope(ask.limiter), key: ask.key, cost: ask.cost, keep: ask.keep }),
        |index| shadowed.push(index),
    );
    // Look up each limit's state for its answer. Concurrent requests may have changed the remaining permits by now, but
    // the decision stands.
    for (index, ask) in asks.iter_mut().enumerate() {
        let now = |cost| scope(ask.limiter).peek_keeping(ask.key, cost, ask.keep);
        *ask.answer = Some(match all.allowed {
            true => Decision { allowed: true, retry_after: None, shadowed: shadowed.contains(&index), ..now(0) },
            false => now(ask.cost),
        });
    }
    if !all.allowed {
        // Make sure that the limit that refused also reports a refusal. Its bucket may have refilled between the
        // decision and the lookup above.
        let refuses = |ask: &Ask<'_, L>| ask.answer.is_some_and(|answer| !answer.allowed);
        let by = |ask: &&mut Ask<'_, L>| scope(ask.limiter).name() == all.policy;
        if let Some(ask) = asks.iter_mut().filter(by).min_by_key(|ask| !refuses(ask)) {
            *ask.answer = Some(all);
        }
    }
    true
}
