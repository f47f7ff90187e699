//! The numbers of a scope's decisions, for any library of metrics.

use super::{Exact, Scope};

/// The requests that this node has answered since it created a scope, by outcome; see [`Scope::stats`].
///
/// Each request counts in one field, whatever its cost. Peeks, charges, refunds and the further pieces of a
/// stream are no requests. These are left out:
///
/// - a request that this scope would admit, if another scope of the same [`check_all`](crate::Limiter::check_all) or
///   layer refuses it. Limits that a layer asks in turn, such as exact ones, count it as allowed;
/// - a check that ends with an error, which [`Stats::owner_timeouts`](crate::Stats::owner_timeouts) counts;
/// - a dropped wait.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScopeStats {
    /// Requests that the quota admitted.
    pub allowed: u64,
    /// Requests that were refused, for any [reason](crate::Reason).
    pub refused: u64,
    /// Requests that were admitted only because the scope is in [shadow mode](Scope::set_shadow).
    pub shadow_refused: u64,
    /// Requests for [exempt](Scope::exempt) keys.
    pub exempt: u64,
}

impl Scope {
    /// Returns the numbers of this node's decisions in the scope. They equal those in the metrics, but need no
    /// feature and no recorder. Reading them resets nothing.
    ///
    /// The handle of a [plan](Self::plan) returns only the requests that had this plan. All other handles return those
    /// of the whole scope, including its plans and its exact handles. If rules remove a plan and later restore it, its
    /// numbers go on.
    ///
    /// ```
    /// use peerlimit::{Limiter, Quota};
    ///
    /// let exports = Limiter::local(Quota::per_second(100)).scope("exports", Quota::per_day(1));
    /// assert!(exports.allow("ann") && exports.allow("bob") && !exports.allow("ann"));
    /// let stats = exports.stats();
    /// assert_eq!((stats.allowed, stats.refused), (2, 1));
    /// ```
    #[must_use]
    pub fn stats(&self) -> ScopeStats {
        let tally = self.named().plan.map_or(self.spec.tally(), |plan| plan.tally());
        let [allowed, refused, shadow_refused, exempt] = tally.totals();
        ScopeStats { allowed, refused, shadow_refused, exempt }
    }
}

impl Exact {
    /// Returns [`Scope::stats`]. A request counts on the node of its caller, not on the owner.
    #[must_use]
    pub fn stats(&self) -> ScopeStats {
        self.scope.stats()
    }
}
