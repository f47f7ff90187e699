//! Memory shortage: the time during which some counts are wrong because the table had no room for them.

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use crate::bucket::{Tat, Timestamp};

/// Tracks and logs a shortage. Relaxed ordering is enough, because no other memory depends on these values.
#[derive(Debug, Default)]
pub(super) struct Shortage {
    /// When the last forgotten or shared bucket is full again, as a [`Tat`].
    until: AtomicU64,
    /// Whether the start of the shortage was logged, and its end was not.
    is_logged: AtomicBool,
}

impl Shortage {
    /// A shortage lasts at least this long, so that probes notice it, and the log has at most two lines in this time.
    const MIN_DURATION: Duration = Duration::from_secs(60);

    /// Records that a bucket with this TAT was forgotten, or is shared.
    pub(super) fn note(&self, tat: Tat, now: Timestamp) {
        let until = tat.max(Tat::full_at(now.saturating_add(Self::MIN_DURATION)));
        self.until.fetch_max(until.raw(), Relaxed);
    }

    pub(super) fn lasts_at(&self, now: Timestamp) -> bool {
        !Tat::from_raw(self.until.load(Relaxed)).is_full_since(now)
    }

    /// Logs the start or the end of a shortage. The caller must not hold a lock, because a log subscriber may use the
    /// limiter.
    pub(super) fn report(&self, now: Timestamp) {
        let lasts = self.lasts_at(now);
        if self.is_logged.load(Relaxed) == lasts || self.is_logged.swap(lasts, Relaxed) == lasts {
            return;
        }
        if lasts {
            tracing::warn!("no room for all keys; forgetting used permits or sharing buckets; raise max_memory");
        } else {
            tracing::info!("all forgotten and shared buckets have refilled");
        }
    }
}
