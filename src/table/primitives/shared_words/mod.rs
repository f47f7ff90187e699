//! An array of `u64`s that can be replaced atomically and read without locking.

use super::sync::atomic::{
    AtomicU64,
    Ordering::{Acquire, Relaxed, Release},
    fence,
};

/// A double-buffered seqlock for an array of `u64`s. It allows one writer at a time, and reads are never torn.
///
/// The writer fills the inactive copy and then makes it the active one, so a preempted writer never blocks readers. A
/// reader retries if the copies are switched while it is reading.
#[derive(Debug)]
pub(crate) struct SharedWords<const N: usize> {
    /// The number of writes so far. Its lowest bit selects the active copy.
    version: AtomicU64,
    places: [[AtomicU64; N]; 2],
}

impl<const N: usize> SharedWords<N> {
    pub(crate) fn new(words: [u64; N]) -> Self {
        let place = |words: [u64; N]| words.map(AtomicU64::new);
        Self { version: AtomicU64::new(0), places: [place(words), place([0; N])] }
    }

    #[inline(always)]
    pub(crate) fn read(&self) -> [u64; N] {
        self.read_from(0)
    }

    /// Returns `M` of the words, beginning with the one at `first`.
    #[inline(always)]
    pub(crate) fn read_from<const M: usize>(&self, first: usize) -> [u64; M] {
        loop {
            // Acquire pairs with the Release in `write`, so the active copy is seen fully written.
            let version = self.version.load(Acquire);
            let place = &self.places[(version & 1) as usize];
            let words = std::array::from_fn(|at| place[first + at].load(Relaxed));
            // Pairs with the fence in `write`: if the loads above saw data from a newer write, the version check below
            // fails.
            fence(Acquire);
            if self.version.load(Relaxed) == version {
                #[cfg(test)]
                interrupts::after(interrupts::Step::Read);
                return words;
            }
        }
    }

    /// Replaces the words. The caller must ensure that no other thread replaces them at the same time.
    pub(crate) fn write(&self, words: [u64; N]) {
        let next = self.version.load(Relaxed).wrapping_add(1);
        fence(Release);
        for (place, word) in self.places[(next & 1) as usize].iter().zip(words) {
            place.store(word, Relaxed);
        }
        self.version.store(next, Release);
        #[cfg(test)]
        interrupts::after(interrupts::Step::Write);
    }
}

#[cfg(test)]
pub(crate) mod interrupts;
#[cfg(test)]
mod tests;
