//! The stripe of each thread, for data that threads must not share.

use std::{
    cell::Cell,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

/// As many as crossbeam's `ShardedLock` has. Further threads share them.
pub(crate) const STRIPES: usize = 8;

thread_local! {
    /// The result of [`stripe`]; before the first call, a number that no stripe has.
    static STRIPE: Cell<usize> = const { Cell::new(STRIPES) };
}

/// Returns this thread's stripe. Threads get the stripes in turn.
#[inline]
pub(crate) fn stripe() -> usize {
    /// Guards no data, so `Relaxed` is enough.
    static THREADS: AtomicUsize = AtomicUsize::new(0);
    if STRIPE.get() == STRIPES {
        STRIPE.set(THREADS.fetch_add(1, Relaxed) % STRIPES);
    }
    STRIPE.get()
}

/// Like [`stripe`], but cheaper. Before the thread's first call of `stripe`, returns a number that no stripe has.
#[inline(always)]
pub(crate) fn known_stripe() -> usize {
    STRIPE.get()
}
