//! The keys that request the most permits, counted in bounded memory.

use std::collections::{BTreeSet, HashMap};

use crate::crdt::Digest;

/// A key that requests many permits.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TopKey {
    /// The key, truncated to 256 bytes.
    pub key: Vec<u8>,
    /// The number of requested permits. May be an overestimate; the `uncertain` field bounds the error.
    pub asked: u64,
    /// The number of admitted permits. May be an underestimate, because it resets when the key drops off the list.
    pub admitted: u64,
    /// The maximum error in `asked`. This is the count inherited from the key that this one evicted, or 0 if none.
    pub uncertain: u64,
}

impl TopKey {
    /// Returns the number of permits that this node has refused since the key last entered the list.
    ///
    /// Use it to find the keys that are limited. `asked - admitted` also includes [`uncertain`](Self::uncertain), which
    /// other keys have requested. In [shadow mode](crate::Scope::set_shadow), the quota refuses nothing, so this is 0.
    #[must_use]
    pub const fn refused(&self) -> u64 {
        self.asked.saturating_sub(self.uncertain).saturating_sub(self.admitted)
    }
}

/// Counts of the keys that request the most permits.
///
/// Space-Saving (Metwally, Agrawal, El Abbadi, "Efficient computation of frequent and top-k elements in data streams",
/// 2005): a new key replaces the key with the lowest count, and takes over that count. With room for `n` keys, every
/// key with more than `1/n` of all requested permits is present.
#[derive(Debug, Default)]
pub(super) struct TopKeys {
    room: usize,
    by_digest: HashMap<Digest, TopKey>,
    /// The keys of `by_digest`, sorted by count, with the lowest count first.
    by_asked: BTreeSet<(u64, Digest)>,
}

impl TopKeys {
    /// The maximum length of a stored key, in bytes. Longer keys are truncated.
    const MAX_KEY_LEN: usize = 256;

    pub(super) fn room(&self) -> usize {
        self.room
    }

    /// Clears all counts and sets the number of keys to track.
    pub(super) fn restart(&mut self, room: usize) {
        *self = Self { room, ..Self::default() };
    }

    pub(super) fn note(&mut self, digest: Digest, key: &[u8], cost: u64, passed: bool) {
        if self.room == 0 || cost == 0 {
            return;
        }
        let admitted = if passed { cost } else { 0 };
        let known = self.by_digest.len();
        if let Some(entry) = self.by_digest.get_mut(&digest) {
            self.by_asked.remove(&(entry.asked, digest));
            entry.asked = entry.asked.saturating_add(cost);
            entry.admitted = entry.admitted.saturating_add(admitted);
            self.by_asked.insert((entry.asked, digest));
            return;
        }
        let least = if known < self.room { None } else { self.by_asked.pop_first() };
        let uncertain = least.map_or(0, |(asked, gone)| {
            self.by_digest.remove(&gone);
            asked
        });
        let asked = uncertain.saturating_add(cost);
        let key = key[..key.len().min(Self::MAX_KEY_LEN)].to_vec();
        self.by_digest.insert(digest, TopKey { key, asked, admitted, uncertain });
        self.by_asked.insert((asked, digest));
    }

    /// Returns up to `n` keys, highest count first.
    pub(super) fn list(&self, n: usize) -> Vec<TopKey> {
        let descending = self.by_asked.iter().rev().take(n);
        descending.filter_map(|(_, digest)| self.by_digest.get(digest).cloned()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest(key: u64) -> Digest {
        crate::crdt::DigestKey::PUBLIC.hasher("").digest(&key.to_le_bytes())
    }

    fn note(top: &mut TopKeys, key: u64, cost: u64, passed: bool) {
        top.note(digest(key), &key.to_le_bytes(), cost, passed);
    }

    #[test]
    fn counts_are_exact_while_the_list_has_room_for_all_keys() {
        let mut top = TopKeys::default();
        top.restart(3);
        note(&mut top, 1, 5, true);
        note(&mut top, 2, 1, true);
        note(&mut top, 2, 7, false);
        note(&mut top, 3, 0, true);
        let entry =
            |key: u64, asked, admitted| TopKey { key: key.to_le_bytes().to_vec(), asked, admitted, uncertain: 0 };
        assert_eq!(top.list(9), [entry(2, 8, 1), entry(1, 5, 5)]);
        assert_eq!(top.list(1), [entry(2, 8, 1)]);
        top.restart(0);
        note(&mut top, 1, 5, true);
        assert!(top.list(9).is_empty());
    }

    #[test]
    #[ignore = "a flood"]
    fn busiest_keys_are_listed_after_a_flood_of_other_keys() {
        let mut top = TopKeys::default();
        top.restart(20);
        // Three busy keys each make a tenth of all requests. A hundred thousand other keys make one request each.
        for other in 0..100_000 {
            note(&mut top, 1_000 + other, 1, true);
            if other % 7 == 0 {
                (1..=3).for_each(|heavy| note(&mut top, heavy, 1, true));
            }
        }
        let listed = top.list(3);
        for heavy in 1..=3_u64 {
            let entry = listed.iter().find(|entry| entry.key == heavy.to_le_bytes()).unwrap();
            assert!((entry.asked - entry.uncertain..=entry.asked).contains(&14_286), "{entry:?}");
        }
        assert_eq!((top.by_digest.len(), top.by_asked.len()), (20, 20));
    }

    #[test]
    fn long_key_is_truncated() {
        let mut top = TopKeys::default();
        top.restart(1);
        top.note(digest(1), &[b'k'; 10_000], 1, true);
        assert_eq!(top.list(1)[0].key, [b'k'; 256]);
    }
}
