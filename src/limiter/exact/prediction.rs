//! The answer that a node expects from a key's owner.

use crate::{
    bucket::Quota,
    limiter::Scope,
    rate_limiter::{Op, Prediction, ScopeHandle},
};

use super::Exact;

impl Exact {
    /// Like [`ScopeHandle::predict`]. `scope` is this handle's, or derived from it.
    pub(in crate::limiter) fn predict_in(&self, scope: &Scope, op: Op, key: &[u8], permits: u64) -> Prediction {
        scope.predict_with(op, key, permits, |terms| {
            #[cfg(feature = "redis")]
            if let Some(stored) = self.stored(key) {
                return stored.predict(terms, permits);
            }
            scope.spec.refusals().predict(&terms.meter, terms.digest, permits, self.now())
        })
    }
}

impl ScopeHandle for Exact {
    fn is_soft(&self) -> bool {
        self.scope.is_shadow()
    }

    fn predict(&self, op: Op, key: &[u8], permits: u64) -> Prediction {
        self.predict_in(&self.scope, op, key, permits)
    }

    fn warn_if_lockout_is_local(&self) {
        self.scope.warn_if_lockout_is_local();
    }

    fn scope_address(&self) -> usize {
        self.scope.scope_address()
    }

    fn digest_and_quota(&self, key: &[u8]) -> ([u8; 16], Quota) {
        self.scope.digest_and_quota(key)
    }

    fn warn_if_quotas_conflict(&self, key: &[u8], other: &dyn ScopeHandle, other_key: &[u8]) {
        self.scope.warn_if_quotas_conflict(key, other, other_key);
    }
}
