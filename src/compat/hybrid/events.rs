//! Counters that a `Hybrid` has in addition to those of a `Failover`.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use crate::stores::failover::{FailoverStats, Observer, Side, State};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HybridStats {
    pub state: State,
    pub openings: u64,
    pub probes: u64,
    pub by_primary: u64,
    pub by_fallback: u64,
    pub unanswered: u64,
    pub primary_errors: u64,
    pub primary_timeouts: u64,
    pub fallback_errors: u64,
    pub fallback_timeouts: u64,
    #[deprecated(note = "always 0; the primary is not repaid")]
    pub owed_keys: u64,
    #[deprecated(note = "always 0; the primary is not repaid")]
    pub repaid: u64,
    #[deprecated(note = "always 0; the primary is not repaid")]
    pub not_repaid: u64,
    #[deprecated(note = "always 0; the fallback is always charged")]
    pub not_warmed: u64,
}

/// The counters are relaxed, because no other data depends on them.
#[derive(Default)]
pub(super) struct Events {
    probes: AtomicU64,
    primary_errors: AtomicU64,
    primary_timeouts: AtomicU64,
    fallback_errors: AtomicU64,
    fallback_timeouts: AtomicU64,
}

impl Events {
    pub(super) fn stats(&self, state: State, stats: FailoverStats) -> HybridStats {
        HybridStats {
            state,
            openings: stats.openings,
            probes: self.probes.load(Relaxed),
            by_primary: stats.by_primary,
            by_fallback: stats.by_fallback,
            unanswered: stats.unanswered,
            primary_errors: self.primary_errors.load(Relaxed),
            primary_timeouts: self.primary_timeouts.load(Relaxed),
            fallback_errors: self.fallback_errors.load(Relaxed),
            fallback_timeouts: self.fallback_timeouts.load(Relaxed),
            owed_keys: 0,
            repaid: 0,
            not_repaid: 0,
            not_warmed: 0,
        }
    }
}

impl Observer for Events {
    fn probing(&self) {
        self.probes.fetch_add(1, Relaxed);
    }

    fn failed(&self, side: Side, is_timeout: bool) {
        let counter = match (side, is_timeout) {
            (Side::Primary, false) => &self.primary_errors,
            (Side::Primary, true) => &self.primary_timeouts,
            (Side::Fallback, false) => &self.fallback_errors,
            (Side::Fallback, true) => &self.fallback_timeouts,
        };
        counter.fetch_add(1, Relaxed);
    }
}

/// Runs a callback of the application. A panic is logged, and does not reach the caller of the limiter.
pub(super) fn guarded(name: &str, callback: impl FnOnce()) {
    if catch_unwind(AssertUnwindSafe(callback)).is_err() {
        tracing::error!(callback = name, "failover callback panicked; continuing");
    }
}
