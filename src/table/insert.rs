//! Room for new keys. If the table is full, a new key evicts the bucket whose loss matters least.

use std::sync::{Arc, atomic::AtomicU32};

use smallvec::SmallVec;

use crate::{
    bucket::{CountKind, Timestamp},
    crdt::Digest,
};

use super::{
    QuotaId, ScopeIndex, ScopeSpec, Scopes, Table, group::Seat, index::Chain,
    primitives::sync::atomic::Ordering::Relaxed,
};

/// The number of buckets of each scope. The numbers only guide eviction, so `Relaxed` is enough.
#[derive(Debug)]
pub(super) struct ScopeSizes(Box<[AtomicU32]>);

impl Default for ScopeSizes {
    fn default() -> Self {
        let scopes = if cfg!(peerlimit_models) { 1 } else { Scopes::MAX };
        Self((0..scopes).map(|_| AtomicU32::new(0)).collect())
    }
}

impl ScopeSizes {
    pub(super) fn of(&self, scope: ScopeIndex) -> u64 {
        self.0[usize::from(scope.0)].load(Relaxed).into()
    }

    fn add(&self, scope: ScopeIndex) {
        self.0[usize::from(scope.0)].fetch_add(1, Relaxed);
    }

    fn remove(&self, scope: ScopeIndex) {
        self.0[usize::from(scope.0)].fetch_sub(1, Relaxed);
    }
}

/// What the eviction of a bucket would lose, least first. Sizes of scopes are compared with the scope of the new key.
///
/// Each field is the used part of the bucket, in millionths.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Loss {
    /// The bucket is full, or its window has ended, so nothing is lost.
    Nothing,
    /// The new key's scope is enforced. The bucket's scope is not, and holds at least a sixteenth of the table.
    InShadowScope(u64),
    /// The bucket belongs to a larger scope.
    InLargerScope(u64),
    /// The bucket is spent, and belongs to a scope that is more than twice as large, or to such a shadow scope. It
    /// moves to the shared buckets of that scope, because forgetting it would reset the key's limit.
    Precision,
    InOwnScope(u64),
    /// The bucket belongs to a scope that is smaller by at most a ninth.
    InSimilarScope(u64),
}

/// The search for the bucket to evict.
struct Search<'t> {
    table: &'t Table,
    now: Timestamp,
    /// The scope of the new key.
    scope: ScopeIndex,
    is_shadow: bool,
    /// The scope of the last candidate. Most candidates have the same one.
    last_spec: Option<Arc<ScopeSpec>>,
    /// The size of the largest scope among the candidates, including those that are unpublished or spent.
    largest: u64,
    summed: Option<SummedWindows>,
}

/// The sliding windows of one scope that a search has added up. Each takes a dozen look-ups.
#[derive(Clone, Copy)]
struct SummedWindows {
    scope: ScopeIndex,
    count: u32,
    /// The smallest used part, in millionths.
    least_used: u64,
}

impl SummedWindows {
    /// After this many windows, the search is content with one that is [little used](Self::LITTLE_USED).
    const ENOUGH: u32 = 3;
    const LITTLE_USED: u64 = 250_000;

    /// Returns whether the search can skip a window, one of whose segments has this used part.
    fn can_skip(&self, used: u64) -> bool {
        self.least_used <= used || (self.count >= Self::ENOUGH && self.least_used <= Self::LITTLE_USED)
    }
}

/// A bucket that may be evicted.
#[derive(Clone, Copy)]
struct Victim {
    loss: Loss,
    quota_id: QuotaId,
    digest: Digest,
}

impl Table {
    /// How many groups to search for a bucket to evict, besides the new key's own. They hold about 24 buckets.
    const RECYCLE_GROUPS: usize = 8;

    /// Adds a full bucket for a new key, or returns `None` if there is no room.
    pub(super) fn insert<'c>(
        &self,
        chain: &'c Chain<'_>,
        quota_id: QuotaId,
        digest: Digest,
        now: Timestamp,
    ) -> Option<Seat<'c>> {
        let scope = self.tiers.scope_of(quota_id);
        let seat = self.seat_for_new_key(chain, scope, now)?;
        seat.fill(quota_id, digest);
        self.sizes.add(scope);
        self.tiers.add_bucket(quota_id);
        Some(seat)
    }

    /// Updates the sizes of the scope and the tier that lose a bucket.
    pub(super) fn count_removed(&self, quota_id: QuotaId) {
        self.sizes.remove(self.tiers.scope_of(quota_id));
        self.tiers.remove_bucket(quota_id);
    }

    /// Finds a seat for a new key and updates the key count. If there is no room, evicts a bucket.
    fn seat_for_new_key<'c>(&self, chain: &'c Chain<'_>, scope: ScopeIndex, now: Timestamp) -> Option<Seat<'c>> {
        let counters = &self.counters;
        let is_below_cap = counters.keys.fetch_add(1, Relaxed) < self.max_keys;
        if is_below_cap && let Some(seat) = chain.home_seat() {
            return Some(seat);
        }
        // To save memory, reuse the seat of a fully refilled bucket even if the table is below `max_keys`.
        let full = chain.seats().find(|seat| self.is_evictable(seat, now, now));
        if is_below_cap
            && full.is_none()
            && let Some(seat) = chain.free_seat()
        {
            return Some(seat);
        }
        // The new key either replaces another one or gets no bucket, so undo the increment.
        counters.keys.fetch_sub(1, Relaxed);
        if let Some(full) = full {
            let evicted = if is_below_cap { &counters.idle } else { &counters.recycled };
            evicted.fetch_add(1, Relaxed);
            self.count_removed(full.quota_id());
            return Some(full);
        }
        // Below the cap, only this chain is full, so it does not help to evict a bucket elsewhere.
        self.evict_for(chain, scope, if is_below_cap { 0 } else { Self::RECYCLE_GROUPS }, now)?;
        let seat = chain.free_seat();
        if seat.is_none() {
            // No new key replaces the evicted one, so the table now has one key fewer.
            counters.keys.fetch_sub(1, Relaxed);
        }
        seat
    }

    /// Evicts the best candidate among the buckets of `chain` and of a number of other `groups`. Returns `None` if
    /// there is no candidate.
    fn evict_for(&self, chain: &Chain<'_>, scope: ScopeIndex, groups: usize, now: Timestamp) -> Option<()> {
        let last_spec = self.scopes.get(scope);
        let is_shadow = last_spec.as_ref().is_some_and(|spec| spec.controls().is_shadow());
        let mut search = Search { table: self, now, scope, is_shadow, last_spec, largest: 0, summed: None };
        let mut best = search.best_in(chain);
        let mut elsewhere = None;
        let len = self.index.len();
        let hand = self.hand.fetch_add(groups, Relaxed);
        for offset in 0..groups {
            // Skip locked groups: this thread already holds a lock, so waiting for another could deadlock.
            let Some(other) = self.index.try_lock_home(hand.wrapping_add(offset) % len) else { continue };
            let Some(victim) = search.best_in(&other) else { continue };
            if best.is_none_or(|best| search.rank(&victim) < search.rank(&best)) {
                (best, elsewhere) = (Some(victim), Some(other));
            }
            if victim.loss == Loss::Nothing {
                break;
            }
        }
        // The largest scope has no candidate only for a moment, while its permits are unpublished.
        let victim = best.filter(|victim| !search.protects(victim))?;
        let holder = elsewhere.as_ref().unwrap_or(chain);
        let seat = holder.find_current(victim.quota_id, victim.digest)?;
        match victim.loss {
            Loss::Nothing => {}
            Loss::Precision => self.share(victim.quota_id, victim.digest, seat.tat(), 0, now),
            _ => {
                self.counters.forgotten.fetch_add(1, Relaxed);
                self.shortage.note(self.full_again(seat.tat(), victim.digest), now);
            }
        }
        self.counters.recycled.fetch_add(1, Relaxed);
        self.count_removed(victim.quota_id);
        // `retain` also frees an overflow group that is no longer needed, so that a flood cannot raise the memory use.
        holder.retain(|seat| (seat.quota_id(), seat.digest()) != (victim.quota_id, victim.digest));
        Some(())
    }
}

impl Search<'_> {
    fn best_in(&mut self, chain: &Chain<'_>) -> Option<Victim> {
        let victims = chain.seats().filter_map(|seat| {
            Some(Victim { loss: self.loss_of(&seat)?, quota_id: seat.quota_id(), digest: seat.digest() })
        });
        let victims: SmallVec<[Victim; 8]> = victims.collect();
        victims.into_iter().min_by_key(|victim| self.rank(victim))
    }

    /// Returns the order in which candidates are evicted.
    fn rank(&self, victim: &Victim) -> (bool, Loss) {
        (self.protects(victim), victim.loss)
    }

    /// Returns whether a used bucket stays, because a scope of more than twice the size takes the room. It does not
    /// matter which scope the new key belongs to.
    fn protects(&self, victim: &Victim) -> bool {
        let scope = self.table.tiers.scope_of(victim.quota_id);
        let gives_way = || self.table.scopes.get(scope).is_some_and(|spec| self.gives_way(&spec));
        victim.loss != Loss::Nothing && self.largest > 2 * self.table.sizes.of(scope) && !gives_way()
    }

    /// Returns whether a scope's buckets are evicted before those of enforced scopes.
    fn gives_way(&self, spec: &ScopeSpec) -> bool {
        !self.is_shadow && spec.controls().is_shadow() && self.table.sizes.of(spec.index()) >= self.table.max_keys / 16
    }

    /// Returns what the eviction of a bucket would lose, or `None` if the bucket must stay.
    fn loss_of(&mut self, seat: &Seat<'_>) -> Option<Loss> {
        let table = self.table;
        let scope = self.table.tiers.scope_of(seat.quota_id());
        let tat = seat.tat();
        let is_published = seat.is_published(table.is_attached());
        let segment = match seat.kind() {
            CountKind::Bucket | CountKind::Window(_) => None,
            CountKind::Segment(segment) => Some(segment),
        };
        // An ended segment may still count by a former clock.
        let is_full = table.full_again(tat, seat.digest()).is_full_since(self.now)
            && segment.is_none_or(|segment| !table.calendar.still_counts(segment, self.now));
        // The calendar is asked first, because it has to record that counts of a past window may be gone.
        if is_published && (table.has_expired(seat, self.now) || is_full) {
            return Some(Loss::Nothing);
        }
        if self.last_spec.as_ref().is_none_or(|spec| spec.index() != scope) {
            self.last_spec = table.scopes.get(scope);
        }
        let spec = self.last_spec.as_ref()?;
        // A quota on trial must not weaken a quota that is enforced.
        if self.is_shadow && !spec.controls().is_shadow() {
            return None;
        }
        let size = table.sizes.of(scope);
        let own_size = table.sizes.of(self.scope);
        let is_much_larger = scope != self.scope && size > 2 * own_size;
        self.largest = self.largest.max(size);
        if !is_published {
            return None;
        }
        let gcra = table.tiers.get(seat.quota_id()).map_or_else(|| spec.gcra(), |tier| table.meter_of(&tier).gcra);
        let gives_way = self.gives_way(spec);
        // A segment matters as much as its whole window.
        let summed = self.summed.filter(|summed| summed.scope == scope);
        let (tat, gcra) = match segment {
            Some(_) if summed.is_some_and(|summed| summed.can_skip(gcra.used_part(tat, self.now, 1_000))) => {
                return None;
            }
            Some(segment) => table.try_sum(seat, segment, gcra, self.now)?,
            None => (tat, gcra),
        };
        if gcra.admit(tat, self.now, 1).is_none() {
            return (is_much_larger || gives_way).then_some(Loss::Precision);
        }
        let used = gcra.used_part(tat, self.now, 1_000);
        if segment.is_some() {
            let before = summed.unwrap_or(SummedWindows { scope, count: 0, least_used: used });
            self.summed =
                Some(SummedWindows { scope, count: before.count + 1, least_used: before.least_used.min(used) });
        }
        if gives_way {
            Some(Loss::InShadowScope(used))
        } else if scope == self.scope {
            Some(Loss::InOwnScope(used))
        } else if size > own_size {
            Some(Loss::InLargerScope(used))
        } else {
            (size + size / 8 >= own_size).then_some(Loss::InSimilarScope(used))
        }
    }
}
