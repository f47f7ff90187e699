//! The entries of the list of bans, by key and in order.

use std::{collections::BTreeSet, ops::Bound};

use hashbrown::HashTable;

use crate::crdt::Salt;

use super::{Entry, Key};

/// A map whose hash table holds only positions. As bans come and go, a hash table grows to four places for each entry,
/// and whole entries in these places would break the sizing rule.
// Test: `bans_that_come_and_go_take_bounded_memory`.
#[derive(Debug)]
pub(super) struct Entries {
    all: Vec<(Key, Entry)>,
    /// Has each position in `all` once.
    positions: HashTable<usize>,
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
        self.positions.find(self.salt.hash(key.0), |at| self.all[*at].0 == *key).copied()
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
            return;
        }
        if self.len() == self.all.capacity() {
            self.all.reserve_exact(self.spare());
        }
        self.all.push((key, entry));
        self.in_order.insert(key);
        self.add_position(self.len() - 1);
    }

    pub(super) fn retain(&mut self, mut keep: impl FnMut(&Key, &Entry) -> bool) {
        for (key, _) in self.all.extract_if(.., |(key, entry)| !keep(key, entry)) {
            self.in_order.remove(&key);
        }
        if self.positions.len() != self.len() {
            self.all.shrink_to(self.len() + self.spare());
            self.positions = HashTable::with_capacity(self.len());
            (0..self.len()).for_each(|at| self.add_position(at));
        }
    }

    /// Returns for how many further entries to allocate.
    fn spare(&self) -> usize {
        self.len() / 8 + 4
    }

    fn add_position(&mut self, at: usize) {
        let hash = |at: &usize| self.salt.hash(self.all[*at].0.0);
        self.positions.insert_unique(hash(&at), at, hash);
    }
}
