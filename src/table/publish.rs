//! Publishing: the hot path marks groups with unpublished permits, and the gossip task collects them.

use crate::bucket::{Tat, Timestamp};

use super::{
    Rule, Table, Unpublished,
    group::{NewMarks, Slot},
    index::Chain,
    sync::atomic::{AtomicU64, Ordering},
};

/// One bit for each group of buckets: whether the group has unpublished permits to collect.
///
/// A thread that adds such permits sets the bit while it holds the group's lock. The collector clears the bit *before*
/// it takes that lock, so it misses no permits.
#[derive(Debug)]
pub(super) struct Marks {
    words: Box<[AtomicU64]>,
}

impl Marks {
    /// Number of groups of buckets whose marks fit into one `u64`: one bit per group.
    pub(super) const PER_WORD: usize = u64::BITS as usize;

    pub(super) fn new(groups: usize) -> Self {
        Self { words: (0..groups.div_ceil(Self::PER_WORD)).map(|_| AtomicU64::new(0)).collect() }
    }

    /// Marks a group of buckets that has unpublished permits. The caller holds the group's lock.
    #[inline]
    pub(super) fn set(&self, group: usize) {
        let Some(word) = self.words.get(group / Self::PER_WORD) else { return };
        let bit = 1 << (group % Self::PER_WORD);
        // If the group is already marked, nothing is left to do: the collector will clear the mark, lock the group, and
        // then find the new permits. The group's lock orders both threads, so `Relaxed` is enough.
        if word.load(Ordering::Relaxed) & bit == 0 {
            word.fetch_or(bit, Ordering::Relaxed);
        }
    }

    /// Returns 64 bits. If bit `n` is set, the group `64 * word + n` may have unpublished permits.
    pub(super) fn peek(&self, word: usize) -> u64 {
        self.words.get(word).map_or(0, |word| word.load(Ordering::Relaxed))
    }

    /// Returns the marks of 64 groups as bits, starting with group `64 * word`, and clears these marks.
    pub(super) fn take(&self, word: usize) -> u64 {
        let Some(word) = self.words.get(word) else { return 0 };
        // If no group is marked, avoid the swap: it is slower than a load. `set` explains why `Relaxed` is enough.
        if word.load(Ordering::Relaxed) == 0 { 0 } else { word.swap(0, Ordering::Relaxed) }
    }

    /// Returns the indexes of the marked groups. Bit `n` of `marked` is set if the group `64 * word + n` is marked.
    fn groups(word: usize, mut marked: u64) -> impl Iterator<Item = usize> {
        std::iter::from_fn(move || {
            let bit = marked.trailing_zeros() as usize;
            // Clear the lowest bit.
            marked &= marked.checked_sub(1)?;
            Some(word * Self::PER_WORD + bit)
        })
    }
}

impl Table {
    /// Sets the function to call when a key becomes urgent. After one call, the table makes no further calls until
    /// `drain_urgent` or `drain_dirty` has run. Once set, the function cannot be replaced.
    pub fn on_urgent(&self, wake: impl Fn() + Send + Sync + 'static) {
        let _already_set = self.wake.set(Box::new(wake));
    }

    /// Takes the unpublished permits of all keys that became urgent since the last drain.
    pub fn drain_urgent(&self, now: Timestamp, into: &mut Vec<Unpublished>) {
        // Threads set a mark first, and then `any_urgent`. Acquire pairs with the Release in `raise_urgent`. So if this
        // drain misses a mark, `any_urgent` becomes `true` again, and the next drain finds the mark.
        if self.any_urgent.swap(false, Ordering::AcqRel) {
            self.collect(&self.urgent, 0, usize::MAX, into, |slot| {
                slot.is_urgent().then(|| slot.take_unpublished(now))?
            });
        }
    }

    /// Takes the unpublished permits of all keys.
    pub fn drain_dirty(&self, now: Timestamp, into: &mut Vec<Unpublished>) {
        // The flag must be cleared before the marks are read. A plain store might take effect later, and clear the flag
        // for a key that has just become urgent. So use a swap with Acquire, as in `drain_urgent`.
        self.any_urgent.swap(false, Ordering::Acquire);
        self.drain_dirty_from(0, usize::MAX, now, into);
    }

    /// Takes the unpublished permits of buckets, beginning at position `from`, until `into` holds at least `batch_len`
    /// entries. Returns the position to continue from, or `None` at the end of the table.
    ///
    /// At the end of the table, also takes the permits of up to `batch_len` keys that got no bucket because the table
    /// was full. Further such keys wait for the next call, so that they do not delay updates about buckets.
    pub fn drain_dirty_from(
        &self,
        from: usize,
        batch_len: usize,
        now: Timestamp,
        into: &mut Vec<Unpublished>,
    ) -> Option<usize> {
        let next = self.collect(&self.dirty, from, batch_len, into, |slot| slot.take_unpublished(now));
        if next.is_none() {
            into.extend(self.shared_outbox.take(batch_len, now));
        }
        next
    }

    /// Clears the marks, then calls `take` for each bucket of the groups that had a mark. Adds the results to `into`.
    ///
    /// `marks` stores the marks of 64 groups per word. `first_word` is the index of the word to start with. Stops once
    /// `into` has at least `batch_len` entries. Returns the index of the next word, or `None` after the last one.
    fn collect(
        &self,
        marks: &Marks,
        first_word: usize,
        batch_len: usize,
        into: &mut Vec<Unpublished>,
        take: impl Fn(Slot<'_>) -> Option<Unpublished>,
    ) -> Option<usize> {
        for word in first_word..self.index.len().div_ceil(Marks::PER_WORD) {
            if into.len() >= batch_len {
                return Some(word);
            }
            for group in Marks::groups(word, marks.take(word)) {
                into.extend(self.index.lock_home(group).slots().filter_map(&take));
            }
        }
        None
    }

    /// Returns the number of unpublished permits of all keys. Locks each marked group.
    pub fn unpublished(&self) -> u64 {
        let mut permits = self.shared_outbox.permits();
        for word in 0..self.index.len().div_ceil(Marks::PER_WORD) {
            for group in Marks::groups(word, self.dirty.peek(word)) {
                let chain = self.index.lock_home(group);
                permits = chain.slots().fold(permits, |sum, slot| sum.saturating_add(slot.unpublished()));
            }
        }
        permits
    }

    /// Returns whether a key has become urgent since the last call of `drain_urgent` or `drain_dirty`. A partial drain
    /// (`drain_dirty_from`) does not change the result.
    pub fn is_urgent(&self) -> bool {
        self.any_urgent.load(Ordering::Acquire)
    }

    /// Updates a bucket after this node has admitted `cost` permits. The caller must pass the result to
    /// [`Table::mark`], so that the permits are published.
    #[inline]
    pub(super) fn consume(&self, slot: Slot<'_>, tat: Tat, cost: u64, rule: &Rule, now: Timestamp) -> NewMarks {
        slot.set_tat(tat);
        if self.publishes() && cost != 0 { slot.add_unpublished(cost, tat, rule, now) } else { NewMarks::default() }
    }

    /// Sets the given marks of a locked group, and releases the group's lock.
    #[inline]
    pub(super) fn mark(&self, chain: Chain<'_>, marks: NewMarks) {
        self.set_marks(chain.number(), marks);
        if marks.urgent {
            // Release the lock before `raise_urgent` wakes the gossip task, which may need the same lock.
            drop(chain);
            self.raise_urgent();
        }
    }

    /// Sets the given marks of a group. The caller holds the group's lock.
    #[inline]
    pub(super) fn set_marks(&self, group: usize, marks: NewMarks) {
        if marks.dirty {
            self.dirty.set(group);
        }
        if marks.urgent {
            self.urgent.set(group);
        }
    }

    #[cold]
    pub(super) fn raise_urgent(&self) {
        // Release pairs with the Acquire in `drain_urgent`. Only a change of the flag wakes the task, so many keys that
        // become urgent together cause only one wake-up.
        if !self.any_urgent.swap(true, Ordering::AcqRel)
            && let Some(wake) = self.wake.get()
        {
            wake();
        }
    }
}
