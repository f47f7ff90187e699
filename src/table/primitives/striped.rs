//! A reference count and a lock for data that all threads use with each request.
//!
//! A clone of an `Arc` and a read lock each write one word. If all threads write the same word, its cache line moves
//! between the cores, and two threads decide fewer requests than one. These types spread the threads over *stripes*.
//!
//! There are eight stripes. Threads still share the lock of a scope's cached refusals, and the reference count of a
//! store.

use std::{
    fmt,
    ops::Deref,
    sync::{Arc, OnceLock, PoisonError},
};

use crossbeam_utils::sync::{ShardedLock, ShardedLockReadGuard, ShardedLockWriteGuard};

use crate::stripes::{STRIPES, known_stripe, stripe};

/// An [`Arc`] with a reference count for each stripe. The value is dropped with the last clone.
///
/// The first clone in another stripe allocates that stripe's count.
pub type StripedArc<T> = Striped<Arc<T>>;

/// A [`StripedArc`] for any pointer, of which each stripe has one clone.
pub struct Striped<P>(Arc<Count<P>>);

/// The alignment separates these fields, which other threads read, from the reference count before them.
#[repr(align(64))]
struct Count<P> {
    value: P,
    stripe: usize,
    /// The number of parents. A child does not refer to its parent, so there is no cycle.
    depth: u8,
    /// The counts for clones in other stripes.
    children: OnceLock<Box<[OnceLock<Arc<Self>>; STRIPES]>>,
}

impl<P: Clone> Count<P> {
    /// Enough for a clone that one thread keeps, and all others clone again. Without a bound, a handle that moves from
    /// thread to thread would add a count each time.
    const MAX_DEPTH: u8 = 2;

    fn new(value: P, depth: u8) -> Arc<Self> {
        Arc::new(Self { value, stripe: stripe(), depth, children: OnceLock::new() })
    }

    /// Returns the count that this thread's clones use.
    #[inline(never)]
    fn of_this_thread(self: &Arc<Self>) -> &Arc<Self> {
        let stripe = stripe();
        if self.stripe == stripe || self.depth == Self::MAX_DEPTH {
            return self;
        }
        let children = self.children.get_or_init(Box::default);
        children[stripe].get_or_init(|| Self::new(self.value.clone(), self.depth + 1))
    }
}

impl<P: Clone> Striped<P> {
    #[inline(always)]
    pub(crate) fn pointer(&self) -> &P {
        &self.0.value
    }
}

impl<T> StripedArc<T> {
    pub(crate) fn new(value: T) -> Self {
        Arc::new(value).into()
    }

    /// Returns whether nothing else refers to the value. If so, it synchronizes with the drops of all clones.
    pub(crate) fn is_unique(&mut self) -> bool {
        Arc::get_mut(&mut self.0).is_some_and(|count| {
            // A child that still has clones survives this, and keeps its reference to the value.
            count.children.take();
            Arc::get_mut(&mut count.value).is_some()
        })
    }
}

impl<P: Clone> From<P> for Striped<P> {
    fn from(value: P) -> Self {
        Self(Count::new(value, 0))
    }
}

impl<P: Clone> Clone for Striped<P> {
    #[inline]
    fn clone(&self) -> Self {
        Self(Arc::clone(if self.0.stripe == known_stripe() { &self.0 } else { self.0.of_this_thread() }))
    }
}

impl<P: Deref> Deref for Striped<P> {
    type Target = P::Target;

    #[inline(always)]
    fn deref(&self) -> &P::Target {
        &self.0.value
    }
}

impl<P: fmt::Debug> fmt::Debug for Striped<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.value.fmt(f)
    }
}

/// A lock of which a reader takes one stripe, and a writer all. Like the other locks, it stays usable after a panic.
#[derive(Debug, Default)]
pub(crate) struct StripedLock<T>(ShardedLock<T>);

impl<T> StripedLock<T> {
    #[inline]
    pub(crate) fn read(&self) -> ShardedLockReadGuard<'_, T> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn write(&self) -> ShardedLockWriteGuard<'_, T> {
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::{iter, thread};

    use super::*;

    /// Clones on a thread whose stripe is not that of `original`.
    fn clone_elsewhere(original: &StripedArc<u8>) -> StripedArc<u8> {
        let clone = || (stripe() != original.0.stripe).then(|| original.clone());
        (0..100).find_map(|_| thread::scope(|scope| scope.spawn(clone).join().unwrap())).unwrap()
    }

    #[test]
    fn clones_share_a_count_only_within_a_stripe() {
        let original = StripedArc::new(7);
        let kept = clone_elsewhere(&original);
        let [one, other] = [kept.clone(), kept.clone()];
        assert!(Arc::ptr_eq(&one.0, &other.0) && !Arc::ptr_eq(&one.0, &kept.0));
        assert_eq!((Arc::strong_count(&original.0), *one), (1, 7));
    }

    #[test]
    fn value_is_dropped_with_the_last_clone() {
        for last in 0..4 {
            let mut clones: Vec<_> =
                iter::successors(Some(StripedArc::new(7)), |of| Some(clone_elsewhere(of))).take(4).collect();
            let value = Arc::downgrade(clones[0].pointer());
            let last = clones.remove(last);
            drop(clones);
            assert!(value.upgrade().is_some());
            drop(last);
            assert!(value.upgrade().is_none());
        }
    }

    #[test]
    fn value_is_unique_once_all_stripes_have_dropped_it() {
        let mut original = StripedArc::new(7);
        for clone in [StripedArc::clone, clone_elsewhere, |of: &_| clone_elsewhere(&clone_elsewhere(of))] {
            let held = clone(&original);
            assert!(!original.is_unique());
            drop((held, clone(&original)));
            assert!(original.is_unique());
        }
    }

    #[test]
    fn clone_that_moves_between_threads_adds_two_counts() {
        let original = StripedArc::new(7);
        let _moved = (0..10).fold(original.clone(), |of, _| clone_elsewhere(&of));
        assert_eq!(Arc::strong_count(&original.0.value), 3);
    }

    #[test]
    fn lock_stays_usable_after_a_panic() {
        let lock = StripedLock::<u8>::default();
        let write = || {
            let _guard = lock.write();
            panic!("on purpose");
        };
        assert!(std::panic::catch_unwind(write).is_err());
        *lock.write() = 7;
        assert_eq!(*lock.read(), 7);
    }
}
