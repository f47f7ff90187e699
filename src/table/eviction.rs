//! Eviction of buckets: a sweep drops idle buckets, and new keys replace buckets if the table is full.

use std::time::Duration;

use crate::{bucket::Timestamp, crdt::Digest};

use super::{QuotaId, Table, group::Slot, index::Chain, sync::atomic::Ordering::Relaxed};

/// The position at which a sweep continues. The default is the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SweepPosition {
    /// The next group for [`Table::sweep`] to visit.
    group: usize,
}

impl SweepPosition {
    /// Returns whether the next call of [`Table::sweep`] begins a new round over all groups.
    pub fn is_start(self) -> bool {
        self == Self::default()
    }
}

impl Table {
    /// How many other groups to search for an evictable bucket if the new key's own group has none.
    const RECYCLE_GROUPS: usize = 8;

    /// Drops buckets that have stayed full for the `idle` duration, unless they have permits to publish. Each call
    /// scans about `count` slots, used or free, and locks only one group at a time.
    ///
    /// Returns the position to continue from.
    pub fn sweep(&self, from: SweepPosition, count: usize, idle: Duration, now: Timestamp) -> SweepPosition {
        let full_since = now.saturating_sub(idle);
        // The clock started too recently for any bucket to have reached the idle timeout.
        if full_since == Timestamp::ZERO {
            return SweepPosition::default();
        }
        let publishes = self.publishes();
        let len = self.index.len();
        let (mut group, mut places, mut dropped) = (from.group, 0, 0);
        while group < len && places < count {
            let chain = self.index.lock_home(group);
            places += chain.places();
            let dropped_here = chain.retain(|slot| !slot.is_evictable(full_since, publishes)) as u64;
            if dropped_here != 0 {
                // Update the key count before unlocking, or a concurrent insert could wrongly find the table full.
                self.counters.keys.fetch_sub(dropped_here, Relaxed);
                dropped += dropped_here;
            }
            group += 1;
        }
        self.counters.idle.fetch_add(dropped, Relaxed);
        if group < len { SweepPosition { group } } else { SweepPosition::default() }
    }

    /// Adds a full bucket for a new key, or returns `None` if there is no room. Either way, the caller must call
    /// `Table::grow` after releasing the lock.
    pub(super) fn insert<'c>(
        &self,
        chain: &'c Chain<'_>,
        quota_id: QuotaId,
        digest: Digest,
        now: Timestamp,
    ) -> Option<Slot<'c>> {
        let slot = self.slot_for_new_key(chain, now);
        match slot {
            Some(slot) => slot.fill(quota_id, digest),
            None => {
                self.counters.untracked.fetch_add(1, Relaxed);
            }
        }
        slot
    }

    /// Finds a slot for a new key and updates the key count. If there is no room, evicts a bucket, preferably a full
    /// one.
    ///
    /// Never evicts an empty bucket, because that would reset its key's limit (see promise P5 in `DESIGN.md`).
    fn slot_for_new_key<'c>(&self, chain: &'c Chain<'_>, now: Timestamp) -> Option<Slot<'c>> {
        let (counters, publishes) = (&self.counters, self.publishes());
        let is_full = |slot: &Slot<'_>| slot.is_evictable(now, publishes);
        let is_unspent = |slot: &Slot<'_>| slot.is_published(publishes) && !self.is_spent(slot, now);
        let is_below_cap = counters.keys.fetch_add(1, Relaxed) < self.max_keys;
        if is_below_cap && let Some(slot) = chain.home_slot() {
            return Some(slot);
        }
        // To save memory, reuse the slot of a fully refilled bucket even if the table is below `max_keys`.
        let full = chain.slots().find(&is_full);
        if is_below_cap
            && full.is_none()
            && let Some(slot) = chain.free_slot()
        {
            return Some(slot);
        }
        // The new key either replaces another one or gets no bucket, so undo the increment.
        counters.keys.fetch_sub(1, Relaxed);
        if full.is_some() {
            let evicted = if is_below_cap { &counters.idle } else { &counters.recycled };
            evicted.fetch_add(1, Relaxed);
            return full;
        }
        if !is_below_cap && self.drop_elsewhere(is_full) {
            return self.slot_after_drop(chain);
        }
        let nearest = chain.slots().filter(&is_unspent).min_by_key(|slot| slot.tat());
        if nearest.is_some() {
            counters.recycled.fetch_add(1, Relaxed);
        } else if !is_below_cap && self.drop_elsewhere(is_unspent) {
            return self.slot_after_drop(chain);
        }
        nearest
    }

    /// Returns a free slot for a new key, after the caller has evicted another key to stay within `max_keys`.
    fn slot_after_drop<'c>(&self, chain: &'c Chain<'_>) -> Option<Slot<'c>> {
        let slot = chain.free_slot();
        if slot.is_none() {
            // No new key replaces the dropped one, so the table now has one key fewer.
            self.counters.keys.fetch_sub(1, Relaxed);
        }
        slot
    }

    /// Tries to evict one bucket from the next few groups, and returns `true` on success. Skips locked groups: the
    /// caller already holds a lock, so waiting for another could deadlock.
    fn drop_elsewhere(&self, is_evictable: impl Fn(&Slot<'_>) -> bool) -> bool {
        let len = self.index.len();
        let hand = self.hand.fetch_add(Self::RECYCLE_GROUPS, Relaxed);
        for offset in 0..Self::RECYCLE_GROUPS {
            let Some(chain) = self.index.try_lock_home(hand.wrapping_add(offset) % len) else { continue };
            if let Some(slot) = chain.slots().find(&is_evictable) {
                slot.clear();
                self.counters.recycled.fetch_add(1, Relaxed);
                return true;
            }
        }
        false
    }

    fn is_spent(&self, slot: &Slot<'_>, now: Timestamp) -> bool {
        self.scopes.get(slot.quota_id().scope()).is_some_and(|scope| scope.gcra().admit(slot.tat(), now, 1).is_none())
    }
}

impl Slot<'_> {
    /// Returns whether the bucket was already full at the given time and has no unpublished permits.
    fn is_evictable(&self, full_since: Timestamp, publishes: bool) -> bool {
        self.is_published(publishes) && self.tat().is_full_since(full_since)
    }

    fn is_published(&self, publishes: bool) -> bool {
        !publishes || self.unpublished() == 0
    }
}
