//! The warnings about a handle that does not ask the owner which its scope has.

use crate::{
    limiter::Scope,
    table::{Mistake, Owner},
};

use super::Exact;

impl Exact {
    /// Records that the program asks the members that own this scope's keys.
    #[inline]
    pub(super) fn note_use(&self) {
        let controls = self.scope.spec.controls();
        // Files and stores have warnings of their own. On a local limiter, each decision is exact.
        if !controls.is_exact_used() && !self.follows_file && !self.is_stored() && self.scope.shared().node.is_some() {
            controls.note_exact_use();
        }
    }
}

impl Scope {
    /// Warns once if this handle is one of several limits, although the node also uses the scope's [`Exact`].
    #[inline]
    pub(in crate::limiter) fn warn_if_exact_is_used(&self) {
        if self.spec.controls().is_exact_used() {
            self.spec.warn_once(Mistake::ExactInCheckAll);
        }
    }

    /// Warns once if this node decides on a request that a member or a store should decide.
    #[inline]
    pub(in crate::limiter) fn warn_if_owner_is_bypassed(&self) {
        if self.spec.controls().expects_owner() {
            self.warn_if_stored();
            self.warn_if_configured_exact();
        }
    }

    /// Warns once if the settings make this scope exact, although this handle never asks the owner of a key.
    #[inline]
    fn warn_if_configured_exact(&self) {
        if !self.is_in_exact && self.spec.controls().expects(Owner::Member) {
            self.warn_of_bypass(Owner::Member);
        }
    }

    /// Warns once if the scope's counts are in a store. The calls of a handle with the store never lead here.
    #[inline]
    pub(in crate::limiter) fn warn_if_stored(&self) {
        if cfg!(feature = "redis") && self.spec.controls().expects(Owner::Store) {
            self.warn_of_bypass(Owner::Store);
        }
    }

    #[cold]
    #[inline(never)]
    fn warn_of_bypass(&self, owner: Owner) {
        let message = match owner {
            Owner::Member => {
                "scope is configured as exact, but a call without `await` asks no owner; use Limiter::configured"
            }
            Owner::Store => {
                "scope is stored in Redis, but a call has used this node's counts; use the handle from stored_in, \
                 also for usage, reset and unban"
            }
        };
        if self.spec.controls().replace_expects(owner, false) {
            tracing::warn!(scope = self.name(), "{message}");
        }
    }
}
