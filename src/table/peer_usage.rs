//! The merge of what peers have used into this node's buckets. The levels of a snapshot are merged in the same way.
//!
//! A merge publishes nothing. For the charges and refunds of callers, which are published, see `charge`.

use crate::{
    bucket::{CountKind, Depletion, Gcra, Missing, Tat, Timestamp},
    crdt::Digest,
};

use super::{Meter, Table, primitives::sync::atomic::Ordering::Relaxed};

/// What peers have used of one bucket: new permits and refunds, their level, or both.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerUsage {
    /// Consumed permits that this node still has to charge to its bucket.
    pub permits: u64,
    /// Refunded permits that this node still has to give back. Only the difference to `permits` is applied.
    pub refunded: u64,
    /// How many permits were missing from the bucket at least, without this node's unpublished permits. If the local
    /// bucket was fuller, it is drained to match.
    pub missing: Option<Missing>,
    /// How `missing` combines with the bucket's level.
    pub merge: Merge,
    /// Refunded permits that did not fit into `missing`. They cancel this node's unpublished admissions in that level.
    pub credit: u64,
    /// When the peers measured the usage; never in the future. The `permits` are treated as consumed at this time.
    pub as_of: Timestamp,
    /// Permits that this node learned of late. The bucket may have refilled since they were consumed, so they only
    /// count in the statistics.
    pub uncharged: u64,
}

/// How a reported level combines with that of a bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Merge {
    /// The bucket takes the permits and the refunds, and is then raised to the reported level.
    #[default]
    KeepHigher,
    /// The bucket takes the reported level, even if it is lower. That level includes the permits and the refunds.
    Replace,
}

impl PeerUsage {
    /// Returns the usage of `permits` that were consumed at the time `as_of`.
    pub fn of(permits: u64, as_of: Timestamp) -> Self {
        Self { permits, as_of, ..Self::default() }
    }

    /// Returns a usage that replaces the bucket's level, even if the new level is lower.
    pub fn replacing(missing: Missing, as_of: Timestamp) -> Self {
        Self { missing: Some(missing), merge: Merge::Replace, as_of, ..Self::default() }
    }

    /// Returns whether merging this usage has no effect.
    pub fn is_empty(&self) -> bool {
        let numbers = (self.permits, self.refunded, self.uncharged, self.missing.unwrap_or_default().raw());
        numbers == (0, 0, 0, 0) && self.merge == Merge::KeepHigher
    }

    /// Returns the permits by which the bucket's own level rises.
    fn net_permits(&self) -> u64 {
        match self.merge {
            Merge::KeepHigher => self.permits.saturating_sub(self.refunded),
            Merge::Replace => 0,
        }
    }

    /// Returns the TAT of a bucket after this usage, and the refunded permits that did not fit into the bucket.
    pub(crate) fn applied_to(&self, gcra: &Gcra, tat: Tat, unpublished: i64, now: Timestamp) -> (Tat, u64) {
        let (added, left_over) = match self.merge {
            Merge::KeepHigher => {
                let refunded = self.refunded.saturating_sub(self.permits);
                let (added, given) = gcra.refund(gcra.charge(tat, self.as_of, self.net_permits()), now, refunded);
                (added, refunded - given)
            }
            Merge::Replace => (tat.min(gcra.full_after(Depletion::default(), now)), 0),
        };
        let reported = self.missing.map_or(Tat::FULL, |missing| {
            // A fast bucket may have refilled the unpublished admissions already.
            let admitted = if gcra.is_slow() { unpublished.max(0) } else { 0 };
            let (missing, _) = missing
                .adjusted(admitted.unsigned_abs().saturating_sub(self.credit), unpublished.min(0).unsigned_abs());
            gcra.raise(Tat::FULL, self.as_of, missing)
        });
        // The permit count and the peer's bucket state can both underestimate usage, so take the stricter result.
        (added.max(reported), left_over)
    }
}

impl Table {
    /// Merges the usage of peers into a bucket. Creates the bucket if necessary, unless it would be full anyway.
    ///
    /// Returns the refunded permits that did not fit into the bucket.
    pub fn merge_usage(&self, meter: &Meter, digest: Digest, usage: PeerUsage, now: Timestamp) -> u64 {
        let left_over = self.with_entry(meter, digest, now, |entry| {
            let meter = entry.meter;
            let before = entry.tat();
            let (gcra, real) = entry.reported();
            let (after, left_over) =
                entry.change(|gcra, tat| usage.applied_to(gcra, tat, entry.unpublished(), now), |_left_over| 0);
            let permits = usage.net_permits();
            self.count_excess(&meter, before, &PeerUsage { permits, ..usage }, now);
            let is_cut = gcra.beyond_debt_limit(real, usage.as_of, permits) != 0
                || usage.missing.is_some_and(|missing| gcra.cuts(missing));
            if is_cut && let Some(spec) = self.scopes.get(meter.scope) {
                spec.note_cut();
            }
            // Shared buckets cannot take a refund, and a full bucket needs no memory.
            if entry.has_bucket() || (after >= before && !after.is_full_since(now)) {
                entry.store(after, 0);
            }
            left_over
        });
        match meter.kind_of(digest) {
            CountKind::Bucket | CountKind::Window(_) => {}
            CountKind::Segment(segment) => self.mark_urgent_after_update(meter, digest, segment, now),
        }
        left_over
    }

    /// Returns how many of the peers' permits the debt limit would cut off.
    pub(crate) fn beyond_debt_limit(&self, meter: &Meter, digest: Digest, usage: PeerUsage, now: Timestamp) -> u64 {
        let thousandths = self.with_entry(meter, digest, now, |entry| {
            let (gcra, tat) = entry.reported();
            gcra.beyond_debt_limit(tat, usage.as_of, usage.permits)
        });
        thousandths.saturating_add(500) / 1_000
    }

    /// Updates the statistic of permits that exceeded the quota and are never paid back. There are two kinds:
    ///
    /// - Permits that would push the bucket past its debt limit.
    /// - Permits admitted on the other side of a partition that outlasted the refill time. They count fully if the
    ///   local bucket is empty, by half if it is half full, and not at all if it is full.
    ///
    /// Any other excess is paid back: the bucket goes into debt and refuses requests until it recovers.
    fn count_excess(&self, meter: &Meter, before: Tat, usage: &PeerUsage, now: Timestamp) {
        let beyond_debt_limit = meter.gcra.beyond_debt_limit(before, usage.as_of, usage.permits);
        let uncharged = if usage.uncharged == 0 { 0 } else { meter.gcra.used_part(before, now, usage.uncharged) };
        // A hostile peer may report any number of permits, so limit what one merge adds to the counter.
        let more = beyond_debt_limit.saturating_add(uncharged).min(u64::from(u32::MAX));
        if more != 0 {
            self.counters.excess_thousandths.fetch_add(more, Relaxed);
        }
    }
}
