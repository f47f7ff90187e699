//! The entries of the list of bans, by key, in order, and by their end.

use std::{collections::BTreeSet, ops::Bound};

use hashbrown::HashTable;

use crate::{bucket::Timestamp, crdt::Salt};

use super::{Entry, Key};

/// A map whose hash table holds only positions. As bans come and go, a hash table grows to four places for each entry,
/// and whole entries in these places would break the sizing rule.
// Test: `bans_that_come_and_go_take_bounded_memory`.
#[derive(Debug)]
pub(super) struct Entries {
    /// A binary heap, with the earliest `kept_until` first. A separate index by time would break the sizing rule too.
    all: Vec<(Key, Entry)>,
    /// Has each position in `all` once.
    positions: HashTable<u32>,
    salt: Salt,
    in_order: BTreeSet<Key>,
}

impl Entries {
    pub(super) fn new(salt: Salt) -> Self {
        Self { all: Vec::new(), positions: HashTable::new(), salt, in_order: BTreeSet::new() }
    }

    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    #[inline]
    pub(super) fn get(&self, key: &Key) -> Option<&Entry> {
        Some(&self.all[self.position(key)?].1)
    }

    #[inline]
    fn position(&self, key: &Key) -> Option<usize> {
        self.positions.find(self.salt.hash(key.0), |at| self.all[*at as usize].0 == *key).map(|at| *at as usize)
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &Key> {
        self.all.iter().map(|(key, _)| key)
    }

    /// Returns the keys in ascending order.
    pub(super) fn keys_from(&self, from: Bound<Key>) -> impl Iterator<Item = &Key> {
        self.in_order.range((from, Bound::Unbounded))
    }

    pub(super) fn insert(&mut self, key: Key, entry: Entry) {
        if let Some(at) = self.position(&key) {
            self.all[at].1 = entry;
            return self.restore_heap(at);
        }
        if self.len() == self.all.capacity() {
            self.all.reserve_exact(self.spare());
        }
        self.all.push((key, entry));
        self.in_order.insert(key);
        let (all, at) = (&self.all, self.all.len() - 1);
        self.positions.insert_unique(self.salt.hash(key.0), at as u32, |at| self.salt.hash(all[*at as usize].0.0));
        self.restore_heap(at);
    }

    /// Removes an entry that is kept until `now` at most.
    pub(super) fn pop_expired(&mut self, now: Timestamp) -> Option<(Key, Entry)> {
        self.all.first().filter(|(_, entry)| entry.kept_until <= now)?;
        let last = self.len() - 1;
        self.swap(0, last);
        let (key, entry) = self.all.pop()?;
        self.in_order.remove(&key);
        if let Ok(position) = self.positions.find_entry(self.salt.hash(key.0), |at| *at as usize == last) {
            position.remove();
        }
        self.restore_heap(0);
        Some((key, entry))
    }

    /// Frees memory, once so many entries have ended that the copy costs less than their removal did.
    pub(super) fn shrink(&mut self) {
        if self.all.capacity() > self.len() + 2 * self.spare() {
            self.all.shrink_to(self.len() + self.spare());
            self.positions.shrink_to(self.all.len(), |at| self.salt.hash(self.all[*at as usize].0.0));
        }
    }

    /// Returns for how many further entries to allocate.
    fn spare(&self) -> usize {
        self.len() / 8 + 4
    }

    /// Moves the entry at this position to its place in the heap.
    fn restore_heap(&mut self, mut at: usize) {
        loop {
            let end = |at: usize| self.all.get(at).map_or(Timestamp::MAX, |(_, entry)| entry.kept_until);
            let (parent, child) =
                (at.saturating_sub(1) / 2, std::cmp::min_by_key(2 * at + 1, 2 * at + 2, |at| end(*at)));
            let next = match end(at) {
                own if own < end(parent) => parent,
                own if own > end(child) => child,
                _ => return,
            };
            self.swap(at, next);
            at = next;
        }
    }

    fn swap(&mut self, one: usize, other: usize) {
        let places = [one, other].map(|at| {
            self.positions.find_bucket_index(self.salt.hash(self.all[at].0.0), |found| *found as usize == at)
        });
        for (place, at) in places.into_iter().zip([other, one]) {
            if let Some(position) = place.and_then(|place| self.positions.get_bucket_mut(place)) {
                *position = at as u32;
            }
        }
        self.all.swap(one, other);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    use crate::crdt::{DigestKey, ScopeId};

    use super::*;

    #[test]
    fn entries_agree_with_a_plain_map() {
        let mut random = StdRng::seed_from_u64(1);
        let (mut entries, mut model) = (Entries::new(Salt::new([1, 2])), BTreeMap::new());
        for now in (0..5_000).map(Timestamp::from_millis) {
            let key = (DigestKey::PUBLIC.digest(&[random.random()]), ScopeId::from_raw(random.random_range(0..2)));
            let kept_until = now.saturating_add(super::super::millis(random.random_range(0..700)));
            entries.insert(key, Entry { stamp: 1, lifted: 0, length: 2, ends: now, kept_until });
            model.insert(key, kept_until);
            while let Some((key, entry)) = entries.pop_expired(now) {
                assert!(entry.kept_until <= now && model.remove(&key) == Some(entry.kept_until));
            }
            entries.shrink();
            assert!(entries.keys_from(Bound::Unbounded).eq(model.keys()) && entries.positions.len() == model.len());
            assert!(model.iter().all(|(key, end)| *end > now && entries.get(key).unwrap().kept_until == *end));
        }
    }
}
