//! One attempt of a waiting caller whose limits include an exact one.

use std::collections::HashMap;

use crate::{
    bucket::Decision,
    limiter::{OwnerTimeout, check::try_admit_all},
    reservation::{Hold, RefundGuard},
};

use super::waiter::{Each, Need};

/// Consumes the permits of all limits, or of none. Returns one decision for each; a limit that was not asked has a peek.
///
/// The owners decide first, because only the approximate limits can decide together, and so need no refund.
pub(super) async fn try_admit_with_owners(needs: &[Need<'_>]) -> Result<Each<Decision>, OwnerTimeout> {
    let mut approximate = Vec::new();
    let mut exact = Vec::new();
    let mut decisions = Each::new();
    let mut totals = HashMap::<_, u64>::new();
    for (at, need) in needs.iter().enumerate() {
        match need.exact {
            Some(handle) => exact.push((at, handle)),
            None => {
                // This peek stands for a request. At its former rate, the bucket might never admit it.
                need.scope.apply_quota_here(need.key);
                approximate.push(at);
            }
        }
        // An owner sees one limit at a time. It would admit and refund forever if only their sum exceeds a key's burst.
        let total = totals.entry(need.digest()).or_default();
        *total = total.saturating_add(need.cost);
        decisions.push(Need { cost: *total, ..*need }.peek_behind(0));
    }
    if decisions.iter().any(Decision::is_impossible) || approximate.iter().any(|at| !decisions[*at].allowed) {
        return Ok(decisions);
    }
    // An owner that is likely to refuse saves the refunds of the others.
    exact.sort_by_key(|(at, _)| decisions[*at].allowed);
    let mut refunds = Vec::new();
    for (at, handle) in exact {
        let Need { key, cost, .. } = needs[at];
        decisions[at] = handle.try_admit(key, cost).await?;
        if !decisions[at].allowed {
            return Ok(decisions);
        }
        refunds.push(RefundGuard::new(Hold::of(handle.clone(), key.into(), cost, decisions[at])));
    }
    let rest = Vec::from_iter(approximate.iter().map(|at| needs[*at]));
    for (at, decision) in approximate.into_iter().zip(try_admit_all(needs[0].scope.shared(), &rest)) {
        decisions[at] = decision;
    }
    if decisions.iter().all(|decision| decision.allowed) {
        refunds.into_iter().for_each(RefundGuard::disarm);
    }
    Ok(decisions)
}
