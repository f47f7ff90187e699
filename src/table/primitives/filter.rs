//! A Bloom filter of digests that is read without a lock.

use std::sync::{
    OnceLock,
    atomic::{
        AtomicU8, AtomicU64,
        Ordering::{Acquire, Relaxed, Release},
    },
};

use crate::crdt::Digest;

/// The base-2 logarithms of the sizes that a filter can have, in words.
const SIZES: [u32; 5] = [3, 8, 12, 15, 18];
/// At this load, about one in a hundred other digests passes the filter.
const KEYS_PER_WORD: usize = 4;

/// A superset of the keys of a map, which spares most decisions the map's lock. Each digest sets three bits of one word.
///
/// Only the holder of the map's write lock may change the filter. A digest that stays in the map passes the filter
/// throughout each change.
#[derive(Debug, Default)]
pub(crate) struct Filter {
    /// [`Self::EMPTY`], [`Self::OPEN`], or one more than the index of the size in use.
    state: AtomicU8,
    /// The words for each size. A size is allocated when it is first used, and never freed, because readers take no lock.
    words: [OnceLock<Box<[AtomicU64]>>; SIZES.len()],
    /// The number of digests that were added since the last rebuild, including those that the map has dropped.
    load: AtomicU64,
}

impl Filter {
    const EMPTY: u8 = 0;
    /// Every digest passes.
    const OPEN: u8 = u8::MAX;

    /// Returns `false` if the map does not contain the digest.
    #[inline]
    pub(crate) fn may_contain(&self, digest: Digest) -> bool {
        // Acquire pairs with the Release in `rebuild`, so the words of that size are seen filled.
        let state = self.state.load(Acquire);
        if state == Self::EMPTY {
            return false;
        }
        let Some(words) = self.words_in(state) else { return state == Self::OPEN };
        let (at, bits) = locate(digest, words.len());
        words.get(at).is_none_or(|word| word.load(Relaxed) & bits == bits)
    }

    #[inline]
    fn words_in(&self, state: u8) -> Option<&[AtomicU64]> {
        Some(self.words.get(usize::from(state).wrapping_sub(1))?.get()?)
    }

    /// Adds a digest. `all` returns the `len` digests of the map, including the new one, in case the filter has to grow.
    pub(crate) fn add<I: Iterator<Item = Digest>>(&self, digest: Digest, len: usize, all: impl FnOnce() -> I) {
        let load = self.load.fetch_add(1, Relaxed) as usize;
        // A rebuild visits all digests, so wait until the filter has twice its intended load.
        match self.words_in(self.state.load(Relaxed)) {
            Some(words) if load < 2 * (words.len() * KEYS_PER_WORD).max(len_beyond_largest(len)) => set(words, digest),
            _ => self.rebuild(len, all()),
        }
    }

    /// Forgets the digests that the map has dropped, once they outnumber its `len` digests. `all` returns these.
    pub(crate) fn shrink<I: Iterator<Item = Digest>>(&self, len: usize, all: impl FnOnce() -> I) {
        if self.load.load(Relaxed) as usize > 2 * len {
            self.rebuild(len, all());
        }
    }

    /// Replaces the contents by `len` digests.
    pub(crate) fn rebuild(&self, len: usize, digests: impl Iterator<Item = Digest>) {
        self.load.store(len as u64, Relaxed);
        if len == 0 {
            return self.state.store(Self::EMPTY, Release);
        }
        let size = SIZES.iter().position(|bits| len <= KEYS_PER_WORD << bits).unwrap_or(SIZES.len() - 1);
        let mut fresh = vec![0; 1 << SIZES[size]];
        for digest in digests {
            let (at, bits) = locate(digest, fresh.len());
            fresh[at] |= bits;
        }
        let words = self.words[size].get_or_init(|| fresh.iter().map(|_| AtomicU64::new(0)).collect());
        words.iter().zip(fresh).for_each(|(word, bits)| word.store(bits, Relaxed));
        self.state.store(size as u8 + 1, Release);
    }

    /// Lets every digest pass while `change` gives the keys other digests, and then adds these. The old digests stay
    /// until the next rebuild, for threads that have already hashed their key.
    pub(crate) fn rehash<I: Iterator<Item = Digest>>(&self, change: impl FnOnce() -> I) {
        // The change of the hasher releases this store to every thread that calculates a new digest.
        let state = self.state.swap(Self::OPEN, Relaxed);
        let digests = change();
        if let Some(words) = self.words_in(state) {
            digests.for_each(|digest| set(words, digest));
        }
        self.state.store(state, Release);
    }
}

/// Returns `len` if even the largest size is overloaded, and a rebuild would not help. Returns 0 otherwise.
fn len_beyond_largest(len: usize) -> usize {
    if len > KEYS_PER_WORD << SIZES[SIZES.len() - 1] { len } else { 0 }
}

fn set(words: &[AtomicU64], digest: Digest) {
    let (at, bits) = locate(digest, words.len());
    words[at].fetch_or(bits, Relaxed);
}

/// Returns the word and the bits of a digest. `words` is a power of two.
#[inline]
fn locate(digest: Digest, words: usize) -> (usize, u64) {
    // The first word is the same in every window.
    let hash = digest.word();
    ((hash >> 32) as usize & words.wrapping_sub(1), 1 << (hash & 63) | 1 << (hash >> 6 & 63) | 1 << (hash >> 12 & 63))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crdt::DigestKey;

    #[test]
    fn filter_passes_its_digests_and_few_others() {
        let digest = |key: usize| DigestKey::PUBLIC.digest(&key.to_le_bytes());
        let filter = Filter::default();
        assert!(!filter.may_contain(digest(0)));
        for len in 1..=10_000 {
            filter.add(digest(len - 1), len, || (0..len).map(digest));
            assert!(filter.may_contain(digest(len - 1)) && filter.may_contain(digest(len / 2)));
        }
        assert!((0..10_000).all(|key| filter.may_contain(digest(key))));
        let others = (10_000..20_000).filter(|key| filter.may_contain(digest(*key))).count();
        assert!(others < 100, "{others}");
    }
}
