//! Fallback rate limiting for keys that do not fit into the table. Several keys share each bucket.

use std::time::Duration;

use crate::{
    bucket::{CountKind, Tat, Timestamp},
    crdt::Digest,
};

use super::{
    Meter, QuotaId, Table,
    primitives::sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

/// A count-min sketch (Cormode and Muthukrishnan 2005) with conservative update (Estan and Varghese 2002) that holds
/// theoretical arrival times (TATs) instead of counts.
///
/// Each key maps to one bucket per row. Collisions can only make a bucket emptier, so the key's fullest bucket (the
/// earliest TAT) is the best estimate. A key never exceeds its quota, and gets less only if it collides with other keys
/// in every row.
#[derive(Debug)]
pub(super) struct SharedBuckets {
    /// The buckets in row-major order. `Relaxed` is enough, because decisions on the same key take the same lock.
    buckets: Box<[AtomicU64]>,
}

impl SharedBuckets {
    const ROWS: usize = 4;
    /// Each row of a full-size sketch has at least `max_keys / KEYS_PER_BUCKET` buckets. For a large table, it takes at
    /// most 0.5 % of the table's memory.
    const KEYS_PER_BUCKET: usize = 256;
    const MIN_BUCKETS: usize = if cfg!(peerlimit_models) { 1 } else { 1 << 10 };

    /// Creates the sketch for a scope, after `earlier` other scopes have got one. The first four sketches have the full
    /// size, the next eight half of it, and so on. So all sketches together take at most 48 times the full size.
    pub(super) fn new(max_keys: usize, earlier: u64) -> Self {
        let full_size = (max_keys / Self::KEYS_PER_BUCKET).next_power_of_two().max(Self::MIN_BUCKETS);
        let buckets = (full_size >> (earlier / 4 + 1).ilog2()).max(1);
        Self { buckets: (0..buckets * Self::ROWS).map(|_| AtomicU64::new(Tat::FULL.raw())).collect() }
    }

    /// Returns the earliest theoretical arrival time (TAT) among a key's buckets. `hash` is the key's salted hash.
    ///
    /// A TAT later than `limit` is left over from an earlier quota and would block requests for too long, so that
    /// bucket is reset to full.
    pub(super) fn tat(&self, hash: u64, limit: Tat) -> Tat {
        let present = |bucket: &AtomicU64| {
            let tat = Tat::from_raw(bucket.load(Relaxed));
            if tat <= limit {
                return tat;
            }
            // If another thread has just replaced the outdated TAT, use the new one.
            let reset = bucket.compare_exchange(tat.raw(), Tat::FULL.raw(), Relaxed, Relaxed);
            reset.map_or_else(Tat::from_raw, |_| Tat::FULL)
        };
        self.buckets_of(hash, CountKind::Bucket).map(present).min().unwrap_or_default()
    }

    /// Raises each of the key's buckets to at least the given TAT. `hash` is the key's salted hash.
    pub(super) fn raise(&self, hash: u64, tat: Tat) {
        self.buckets_of(hash, CountKind::Bucket).for_each(|bucket| {
            bucket.fetch_max(tat.raw(), Relaxed);
        });
    }

    /// Like [`SharedBuckets::tat`], for counts in windows. Each bucket then holds the end of a window and a
    /// count, in 32 bits each. `second` is the current Unix time.
    fn count(&self, hash: u64, kind: CountKind, second: u32) -> Tat {
        let count = |bucket: &AtomicU64| live_count(bucket.load(Relaxed), second).map_or(0, |(_, count)| count);
        self.buckets_of(hash, kind)
            .map(count)
            .min()
            .filter(|count| *count != 0)
            .map(u64::from)
            .map_or(Tat::FULL, Tat::of_count)
    }

    /// Like [`SharedBuckets::raise`], for the count of a window that ends at the Unix time `end`. If two windows meet in
    /// a bucket, it resets at the earlier end, so that no count lasts into a later window.
    fn raise_count(&self, hash: u64, kind: CountKind, tat: Tat, end: u32, second: u32) {
        let count = u32::try_from(tat.count()).unwrap_or(u32::MAX);
        let raised = |word| {
            let (end, count) = live_count(word, second).map_or((end, count), |old| (end.min(old.0), count.max(old.1)));
            (end > second).then_some(u64::from(end) << 32 | u64::from(count))
        };
        // `Err` means that the window has ended.
        self.buckets_of(hash, kind).for_each(|bucket| _ = bucket.try_update(Relaxed, Relaxed, raised));
    }

    /// Returns the key's bucket in each row. The hash is remixed first, because keys that overflow from the same group
    /// all have the same low bits.
    ///
    /// The segments that count together use different buckets, or the expiry of one would reset the others.
    fn buckets_of(&self, hash: u64, kind: CountKind) -> impl Iterator<Item = &AtomicU64> {
        // Each row uses its own odd multiplier, so that keys collide differently in each row. The constants come from
        // SplitMix64 and similar hash functions.
        const MULTIPLIERS: [u64; SharedBuckets::ROWS] =
            [0x9e37_79b9_7f4a_7c15, 0xbf58_476d_1ce4_e5b9, 0x94d0_49bb_1331_11eb, 0xd6e8_feb8_6659_fd93];
        let row_length = self.buckets.len() / Self::ROWS;
        MULTIPLIERS.iter().enumerate().filter_map(move |(row, multiplier)| {
            let mixed = hash.wrapping_mul(*multiplier) >> 32;
            let place = match kind {
                CountKind::Bucket | CountKind::Window(_) => mixed,
                CountKind::Segment(segment) => (mixed << 4) + segment.number % 16,
            };
            self.buckets.get(row * row_length + place as usize % row_length)
        })
    }
}

/// Returns the end and the count in a shared bucket, unless its window has ended.
fn live_count(word: u64, second: u32) -> Option<(u32, u32)> {
    Some(((word >> 32) as u32, word as u32)).filter(|(end, _)| *end > second)
}

impl Table {
    /// How far a shared bucket's TAT may exceed the debt limit before it is reset as stale. This allows for other
    /// threads that read the clock slightly later.
    const CLOCK_TOLERANCE: Duration = Duration::from_secs(1);

    pub(super) fn has_shared_buckets(&self) -> bool {
        self.sketches.load(Relaxed) != 0
    }

    /// Looks up a key's TAT in the scope's shared buckets. Returns `Tat::FULL` if the scope has none.
    pub(super) fn shared_tat(&self, meter: &Meter, digest: Digest, now: Timestamp) -> Tat {
        if !self.has_shared_buckets() {
            return Tat::FULL;
        }
        let limit = meter.gcra.latest(now.saturating_add(Self::CLOCK_TOLERANCE));
        let hash = self.salt().hash(digest);
        let second = self.calendar.wall_at(now).as_secs() as u32;
        let read = |sketch: &SharedBuckets| match meter.kind_of(digest) {
            CountKind::Bucket => sketch.tat(hash, limit),
            kind @ (CountKind::Window(_) | CountKind::Segment(_)) => sketch.count(hash, kind, second),
        };
        let tat = self.with_sketch(meter.quota_id, |sketch| sketch.get().map(read));
        tat.flatten().unwrap_or(Tat::FULL)
    }

    /// Stores the TAT of a key without a bucket in the shared buckets. `admitted` is the number of permits to publish.
    pub(super) fn share(&self, quota_id: QuotaId, digest: Digest, tat: Tat, admitted: u64, now: Timestamp) {
        self.counters.untracked.fetch_add(1, Relaxed);
        self.shortage.note(self.full_again(tat, digest), now);
        let create = || {
            let max_keys = self.max_keys as usize;
            let earlier = self.sketches.fetch_add(1, Relaxed);
            // A segment uses only a sixteenth of a sketch. Together, these larger ones take at most an eighth of `max_memory`,
            // or 1 MiB.
            let is_larger = match CountKind::of(digest.window()) {
                CountKind::Bucket | CountKind::Window(_) => false,
                CountKind::Segment(_) => earlier < 2,
            };
            let least = SharedBuckets::MIN_BUCKETS * SharedBuckets::KEYS_PER_BUCKET;
            SharedBuckets::new(if is_larger { 16 * max_keys.max(least) } else { max_keys }, earlier)
        };
        let hash = self.salt().hash(digest);
        let second = self.calendar.wall_at(now).as_secs() as u32;
        let end = self.tiers.window_of(quota_id).map(|_| digest.window().expiry() as u32);
        self.with_sketch(quota_id, |sketch| match end {
            Some(end) => sketch.get_or_init(create).raise_count(hash, CountKind::of(digest.window()), tat, end, second),
            None => sketch.get_or_init(create).raise(hash, tat),
        });
        if admitted != 0 && self.publishes() {
            self.shared_outbox.add(self.tiers.scope_of(quota_id), digest, admitted, now);
        }
    }

    /// Calls `work` with the sketch of a scope or tier. Each tier has its own, because the TATs of different quotas
    /// cannot be compared. Counts can, so each kind of window has one for the whole scope.
    fn with_sketch<R>(&self, quota_id: QuotaId, work: impl FnOnce(&OnceLock<SharedBuckets>) -> R) -> Option<R> {
        match self.tiers.get(quota_id) {
            Some(tier) if !tier.meter.gcra.is_window() => Some(work(&tier.shared_buckets)),
            tier => {
                let window = tier.and_then(|tier| tier.quota.quota.carrier());
                Some(work(self.scopes.get(self.tiers.scope_of(quota_id))?.shared_buckets(window)))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{super::Scopes, SharedBuckets};

    #[test]
    fn sketches_of_all_scopes_have_a_bounded_size() {
        for max_keys in [10_000, 900_000] {
            let size = |earlier| SharedBuckets::new(max_keys, earlier).buckets.len();
            assert!((0..Scopes::MAX as u64).map(size).sum::<usize>() <= 48 * size(0));
        }
    }
}
