//! Pending updates that are not stored in a bucket: permits of keys that did not fit into the table, and refunds
//! that did not fit into their bucket.

use std::{
    collections::BTreeMap,
    ops::Bound::{Excluded, Unbounded},
};

use crate::{bucket::Timestamp, crdt::Digest};

use super::{ScopeIndex, Unpublished, primitives::sync::Mutex};

type Key = (ScopeIndex, Digest);

/// Unpublished permits by key.
#[derive(Debug)]
pub(super) struct Outbox {
    /// How many keys the outbox can hold. When it is full, updates for new keys are dropped.
    max_keys: usize,
    state: Mutex<OutboxState>,
}

#[derive(Debug, Default)]
struct OutboxState {
    /// Each key's unpublished permits, and when the oldest of them was added.
    by_key: BTreeMap<Key, (u64, Timestamp)>,
    /// [`Outbox::take`] resumes after this key, so that a steady stream of new keys cannot starve older ones.
    last: Option<Key>,
}

impl Outbox {
    /// The outbox holds an eighth of the table's keys, within this inclusive range.
    const MAX_KEYS: [usize; 2] = [1 << 12, 1 << 16];
    /// The maximum number of unpublished permits of one key: the most that a bucket can lack.
    const MAX_PERMITS: u64 = 2 * u32::MAX as u64;

    pub(super) fn new(max_keys: usize) -> Self {
        let [least, most] = Self::MAX_KEYS;
        Self { max_keys: (max_keys / 8).clamp(least, most), state: Mutex::new(OutboxState::default()) }
    }

    pub(super) fn add(&self, scope: ScopeIndex, digest: Digest, permits: u64, now: Timestamp) {
        let mut state = self.state.lock();
        let by_key = &mut state.by_key;
        let has_room = by_key.len() < self.max_keys;
        if let Some((sum, _)) = by_key.get_mut(&(scope, digest)) {
            *sum = sum.saturating_add(permits).min(Self::MAX_PERMITS);
        } else if has_room {
            by_key.insert((scope, digest), (permits.min(Self::MAX_PERMITS), now));
        }
    }

    pub(super) fn permits_of(&self, scope: ScopeIndex, digest: Digest) -> u64 {
        self.state.lock().by_key.get(&(scope, digest)).map_or(0, |(permits, _)| *permits)
    }

    /// Returns the sum of the permits of all keys.
    pub(super) fn permits(&self) -> u64 {
        self.state.lock().by_key.values().fold(0, |sum, (permits, _)| sum.saturating_add(*permits))
    }

    /// Removes and returns the permits of up to `n` keys.
    pub(super) fn take(&self, n: usize, now: Timestamp) -> Vec<Unpublished> {
        let mut state = self.state.lock();
        let OutboxState { by_key, last } = &mut *state;
        let after_last = by_key.range((last.map_or(Unbounded, Excluded), Unbounded));
        let keys: Vec<Key> = after_last.chain(by_key.iter()).take(n.min(by_key.len())).map(|(key, _)| *key).collect();
        *last = keys.last().copied().or(*last);
        let take = |(scope, digest)| {
            let (permits, since) = by_key.remove(&(scope, digest))?;
            Some(Unpublished {
                quota: None,
                scope,
                digest,
                permits,
                is_refund: false,
                age: now.saturating_since(since),
            })
        };
        keys.into_iter().filter_map(take).collect()
    }
}
