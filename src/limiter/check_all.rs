//! Combined decisions: a request passes only if several limits admit it.

use std::{sync::Arc, time::Duration};

use smallvec::SmallVec;

use crate::{
    bucket::{Decision, Timestamp},
    crdt::Digest,
    rate_limiter::Ask,
    table::{Override, Request},
};

use super::{Scope, Shared};

/// A limit that takes part in a combined decision.
pub(super) struct ScopeLimit<'a> {
    pub(super) scope: &'a Scope,
    pub(super) key: &'a [u8],
    pub(super) cost: u64,
    /// The number of permits that must remain after the request.
    pub(super) keep: u64,
}

/// Maximum number of limits that are checked without a heap allocation.
const FEW: usize = 4;

/// Checks a request against several limits at one instant. Either all limits consume permits, or none does.
///
/// A blocked key refuses the whole request, even in shadow mode. Limits with an exempt key are skipped. Limits in
/// shadow mode are checked last, and consume permits only if the enforced limits admit the request.
pub(super) fn check_all<'a>(shared: &Arc<Shared>, limits: impl Iterator<Item = ScopeLimit<'a>>) -> Decision {
    let now = shared.clock.now();
    let mut requests: SmallVec<[Request; FEW]> = SmallVec::new();
    let mut enforced: SmallVec<[(&Scope, &[u8]); FEW]> = SmallVec::new();
    let mut in_shadow_mode: SmallVec<[(ScopeLimit<'_>, Digest); FEW]> = SmallVec::new();
    let mut exempt = None;
    for limit in limits {
        let ScopeLimit { scope, key, cost, keep } = limit;
        assert!(Arc::ptr_eq(&scope.shared, shared), "scope {:?} belongs to another limiter", scope.name());
        let digest = scope.spec.digest(key);
        match scope.override_of(key) {
            Some(Override::Exempt) => exempt = Some(controlled(&limit, digest, now)),
            Some(Override::Blocked) => return controlled(&limit, digest, now),
            None if scope.is_shadow() => in_shadow_mode.push((limit, digest)),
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
    for (limit, digest) in in_shadow_mode {
        let decision = controlled(&limit, digest, now);
        let kept = if decision.shadowed { &mut shadowed } else { &mut shadow_decision };
        *kept = kept.or(Some(decision));
    }
    let unlimited = || Decision::allow(u64::MAX, u64::MAX, Duration::ZERO);
    // Prefer a `shadowed` decision. It shows the caller that a scope in shadow mode would have refused the request.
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
/// the scopes belong to different nodes.
pub(super) fn decide_together<L>(asks: &mut [Ask<'_, L>], scope: impl Fn(&L) -> &Scope) -> bool {
    let Some(first) = asks.first() else { return false };
    let shared = &scope(first.limiter).shared;
    if asks.iter().any(|ask| !Arc::ptr_eq(&scope(ask.limiter).shared, shared)) {
        return false;
    }
    let all = check_all(
        shared,
        asks.iter().map(|ask| ScopeLimit { scope: scope(ask.limiter), key: ask.key, cost: ask.cost, keep: ask.keep }),
    );
    // Look up each limit's state for its answer. Concurrent requests may have changed the remaining permits by now, but
    // the decision stands.
    for ask in asks.iter_mut() {
        let now = |cost| scope(ask.limiter).peek_keeping(ask.key, cost, ask.keep);
        *ask.answer = Some(match all.allowed {
            true => Decision { allowed: true, retry_after: None, ..now(0) },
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
