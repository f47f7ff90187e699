//! Which of a request's limits decides first, in `Configured::check_all`, in the middleware and in the server.
//!
//! A limit that admits a request holds its permits until a later limit has refused that request. This costs two round
//! trips, and can get other requests refused. So a limit that the node expects to refuse is *promoted*: it is asked
//! before the limits in front of it, which its refusal then *skips*. A wrong prediction changes only the order.

use std::ops::Range;

use crate::bucket::{Decision, Quota, Reason};

use super::Op;

/// What a node knows of one of its scopes. Other crates can neither name nor implement this trait.
pub trait ScopeHandle {
    /// Returns whether the scope is in shadow mode.
    fn is_soft(&self) -> bool;

    /// Predicts the answer to a request or a peek. It sends, counts and consumes nothing.
    fn predict(&self, op: Op, key: &[u8], permits: u64) -> Prediction;

    /// Warns once if the scope's lockout misses the requests that other instances have confirmed.
    fn warn_if_lockout_is_local(&self);

    /// Returns a number that is equal only for handles of the same scope in the same limiter.
    fn scope_address(&self) -> usize;

    /// Returns the digest of the bucket or window in which the key counts, and the key's quota.
    fn digest_and_quota(&self, key: &[u8]) -> ([u8; 16], Quota);

    /// Warns once if this limit and another limit of the same request name different quotas for one count.
    fn warn_if_quotas_conflict(&self, key: &[u8], other: &dyn ScopeHandle, other_key: &[u8]);
}

/// Calls [`ScopeHandle::warn_if_quotas_conflict`] for each pair of a request's limits.
#[inline]
pub(crate) fn warn_of_conflicting_quotas<'a>(
    mut limits: impl Iterator<Item = (&'a dyn ScopeHandle, &'a [u8])> + Clone,
) {
    while let Some((limit, key)) = limits.next() {
        for (later, later_key) in limits.clone() {
            limit.warn_if_quotas_conflict(key, later, later_key);
        }
    }
}

/// The answer that a node expects from one limit.
#[derive(Clone, Copy, Debug)]
pub struct Prediction {
    /// Describes the count as a peek does.
    pub(crate) decision: Decision,
    pub(crate) is_soft: bool,
    pub(crate) has_lockout: bool,
}

impl Prediction {
    fn is_promoted(&self) -> bool {
        match self.decision.reason() {
            None => false,
            Some(_) if self.is_soft => false,
            Some(Reason::Blocked | Reason::Banned) => true,
            // The refusal would ban a key whose request an earlier limit may have refused.
            Some(_) => !self.has_lockout,
        }
    }
}

/// Returns the `positions` of a request's undecided limits, in the order in which to ask them.
///
/// This function is public only for the server of this repository, and is not stable.
pub fn asking_order(
    positions: Range<usize>,
    predict: &dyn Fn(usize) -> Option<Prediction>,
) -> impl Iterator<Item = usize> + use<> {
    let first = positions.start + first_to_ask(positions.clone().map(predict));
    (first..positions.end).take(1).chain(positions.start..first).chain(first + 1..positions.end)
}

/// Returns the position of the limit to ask first. A limiter that is no scope has no prediction, and keeps its place.
fn first_to_ask(predictions: impl ExactSizeIterator<Item = Option<Prediction>>) -> usize {
    if predictions.len() < 2 {
        return 0;
    }
    for (at, prediction) in predictions.enumerate() {
        match prediction {
            Some(prediction) if prediction.is_promoted() => return at,
            // A skipped limit would start no lockout.
            None | Some(Prediction { has_lockout: true, .. }) => break,
            Some(_) => {}
        }
    }
    0
}
