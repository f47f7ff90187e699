//! A cache by digest that evicts one entry at a time.

use std::collections::HashMap;

use super::Digest;

/// A value for each of the last [`Self::MAX_KEYS`] new digests.
pub(crate) struct Ring<T> {
    entries: Vec<(Digest, T)>,
    /// The place of the next new key. In a full ring, the oldest key is there.
    next: u16,
    /// The place of each entry, by its [`short`] digest. Keys with the same short digest replace each other.
    places: HashMap<u32, u16>,
}

impl<T> Default for Ring<T> {
    fn default() -> Self {
        Self { entries: Vec::new(), next: 0, places: HashMap::new() }
    }
}

impl<T> Ring<T> {
    /// The capacity. A further key replaces the oldest key.
    const MAX_KEYS: u16 = 1 << 15;
    /// The size of a full ring. Removals let a map grow to four slots for each entry, and each slot has a control byte.
    #[cfg(test)]
    pub(crate) const MAX_BYTES: usize =
        Self::MAX_KEYS as usize * (size_of::<(Digest, T)>() + 4 * (size_of::<(u32, u16)>() + 1));

    pub(crate) fn get(&self, digest: Digest) -> Option<&T> {
        self.place_of(digest).map(|place| &self.entries[place].1)
    }

    pub(crate) fn get_mut(&mut self, digest: Digest) -> Option<&mut T> {
        self.place_of(digest).map(|place| &mut self.entries[place].1)
    }

    /// Stores a key's value. A known key keeps its place.
    pub(crate) fn insert(&mut self, digest: Digest, value: T) {
        if let Some(&place) = self.places.get(&short(digest)) {
            self.entries[usize::from(place)] = (digest, value);
            return;
        }
        self.places.insert(short(digest), self.next);
        if let Some(oldest) = self.entries.get_mut(usize::from(self.next)) {
            self.places.remove(&short(oldest.0));
            *oldest = (digest, value);
        } else {
            self.entries.push((digest, value));
        }
        self.next = (self.next + 1) % Self::MAX_KEYS;
        debug_assert_eq!(self.places.len(), self.entries.len());
    }

    fn place_of(&self, digest: Digest) -> Option<usize> {
        let place = usize::from(*self.places.get(&short(digest))?);
        (self.entries[place].0 == digest).then_some(place)
    }
}

/// Returns 32 bits that depend on the key and on its window. Whole digests would triple the size of the index.
fn short(digest: Digest) -> u32 {
    let word = digest.word() ^ digest.other_word();
    (word ^ word >> 32) as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_32_768_keys_stay() {
        let mut ring = Ring::default();
        for key in 0..80_000 {
            ring.insert(Digest::from_words(key, 0), 0);
            ring.insert(Digest::from_words(key, 0), key);
        }
        let kept = (0..80_000).filter_map(|key| ring.get(Digest::from_words(key, 0)).copied());
        assert!(kept.eq(80_000 - 32_768..80_000));
        assert_eq!(ring.entries.capacity(), 32_768);
    }

    #[test]
    fn keys_with_one_short_digest_replace_each_other() {
        let mut ring = Ring::default();
        let digests = [Digest::from_words(1, 0), Digest::from_words(0, 1)];
        ring.insert(digests[0], "ann");
        ring.insert(digests[1], "bob");
        assert_eq!(digests.map(|digest| ring.get(digest)), [None, Some(&"bob")]);
    }
}
