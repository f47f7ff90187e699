//! Shared buckets. They limit the keys for which the table has no room. Several keys share each bucket.

use std::time::Duration;

use crate::{
    bucket::{Tat, Timestamp},
    crdt::Digest,
};

use super::{
    Rule, Table,
    group::NewMarks,
    index::Chain,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

/// A count-min sketch (Cormode and Muthukrishnan 2005) with conservative update (Estan and Varghese 2002) that holds
/// theoretical arrival times (TATs) instead of counts.
///
/// A key has one bucket in each row, and shares it with other keys. The other keys can make the bucket too strict for
/// this key, but never too generous. So the least strict of the key's buckets decides: the one with the earliest TAT.
/// No key gets more than its quota. A key gets less only if other keys use all of its buckets.
#[derive(Debug)]
pub(super) struct SharedBuckets {
    /// `ROWS` rows of buckets, one after the other. Accesses need only relaxed memory ordering: decisions on the same
    /// key take the same lock, so each decision sees the TATs that earlier ones have stored.
    buckets: Box<[AtomicU64]>,
}

impl SharedBuckets {
    const ROWS: usize = 4;
    /// Each row of the sketch has at least `max_keys / KEYS_PER_BUCKET` buckets. The sketch takes about 1 % of the
    /// table's memory.
    const KEYS_PER_BUCKET: usize = 64;
    const MIN_BUCKETS: usize = if cfg!(peerlimit_models) { 1 } else { 1 << 10 };

    pub(super) fn new(max_keys: usize) -> Self {
        let buckets = (max_keys / Self::KEYS_PER_BUCKET).next_power_of_two().max(Self::MIN_BUCKETS);
        Self { buckets: (0..buckets * Self::ROWS).map(|_| AtomicU64::new(Tat::FULL.raw())).collect() }
    }

    /// Returns the earliest theoretical arrival time (TAT) among a key's buckets. `hash` is the key's salted hash.
    ///
    /// A TAT beyond `limit` comes from an earlier quota, and would make the bucket refuse requests for too long. A
    /// bucket with such a TAT is therefore reset to full.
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
        self.buckets_of(hash).map(present).min().unwrap_or_default()
    }

    /// Stores a key's new TAT in all buckets of the key that have an earlier TAT. `hash` is the key's salted hash.
    pub(super) fn raise(&self, hash: u64, tat: Tat) {
        self.buckets_of(hash).for_each(|bucket| {
            bucket.fetch_max(tat.raw(), Relaxed);
        });
    }

    /// Returns the key's bucket in each row of the sketch. The low bits of the hash alone cannot determine the
    /// positions, because all keys in a group of the table have the same low bits.
    fn buckets_of(&self, hash: u64) -> impl Iterator<Item = &AtomicU64> {
        // One odd multiplier per row, from SplitMix64 and similar hash functions. Each multiplier distributes the keys
        // over the buckets in a different way.
        const MULTIPLIERS: [u64; SharedBuckets::ROWS] =
            [0x9e37_79b9_7f4a_7c15, 0xbf58_476d_1ce4_e5b9, 0x94d0_49bb_1331_11eb, 0xd6e8_feb8_6659_fd93];
        let row_length = self.buckets.len() / Self::ROWS;
        MULTIPLIERS.iter().enumerate().filter_map(move |(row, multiplier)| {
            let place = (hash.wrapping_mul(*multiplier) >> 32) as usize % row_length;
            self.buckets.get(row * row_length + place)
        })
    }
}

impl Table {
    /// A shared bucket is reset if its TAT exceeds the maximum of the current quota by more than this tolerance. A
    /// concurrent decision may have read the clock slightly later, and so stored a TAT above the maximum.
    const CLOCK_TOLERANCE: Duration = Duration::from_secs(1);

    /// Returns the TAT of a key that has no bucket of its own. The TAT comes from the shared buckets of the scope. If
    /// the scope has none, it is the TAT of a full bucket.
    pub(super) fn shared_tat(&self, rule: &Rule, digest: Digest, now: Timestamp) -> Tat {
        if !self.has_shared_buckets.load(Relaxed) {
            return Tat::FULL;
        }
        let spec = self.scopes.get(rule.quota_id.scope());
        let shared = spec.as_ref().and_then(|spec| spec.shared_buckets().get());
        let limit = rule.gcra.latest(now.saturating_add(Self::CLOCK_TOLERANCE));
        shared.map_or(Tat::FULL, |shared| shared.tat(self.salt().hash(digest), limit))
    }

    /// Stores the TAT of a key that has no bucket yet. The TAT goes into a new bucket, or into shared buckets if there
    /// is no room. `admitted` is the number of permits that this node has just admitted for the key. After releasing
    /// the lock, the caller must call `Table::grow`.
    pub(super) fn add_bucket(
        &self,
        chain: &Chain<'_>,
        rule: &Rule,
        digest: Digest,
        tat: Tat,
        admitted: u64,
        now: Timestamp,
    ) -> NewMarks {
        if let Some(slot) = self.insert(chain, rule.quota_id, digest, now) {
            return self.consume(slot, tat, admitted, rule, now);
        }
        let scope = rule.quota_id.scope();
        if let Some(spec) = self.scopes.get(scope) {
            let shared = spec.shared_buckets().get_or_init(|| SharedBuckets::new(self.max_keys as usize));
            shared.raise(self.salt().hash(digest), tat);
            self.has_shared_buckets.store(true, Relaxed);
        }
        if admitted != 0 && self.publishes() {
            self.shared_outbox.add(scope, digest, admitted, now);
        }
        NewMarks::default()
    }
}
