//! The locks and atomics of the table, based on loom. They replace `src/table/primitives/sync.rs`.

// loom has no `OnceLock`, and does not see that the `OnceLock` of `std` synchronizes threads. If threads could race to
// initialize a `OnceLock`, the model must initialize it before it starts them.
pub(crate) use std::sync::OnceLock;

pub(crate) use loom::sync::MutexGuard;

pub(crate) mod atomic {
    use loom::sync::{Condvar, atomic};

    pub(crate) use atomic::{Ordering, fence};

    macro_rules! atomics {
        ($($name:ident: $value:ty),*) => { $(
            /// A wrapper that makes loom explore every interleaving of accesses to an atomic.
            ///
            /// On its own, loom misses some interleavings when threads load a value and then store to it
            /// (tokio-rs/loom#166 and #392). The table's locks and dirty bits do exactly that.
            ///
            /// As a workaround, each access first notifies a dummy condition variable (`gate`), and loom tries these
            /// calls in every order. Other primitives would make loom slower.
            #[derive(Debug, Default)]
            pub(crate) struct $name {
                gate: Condvar,
                value: atomic::$name,
            }

            impl $name {
                pub(crate) fn new(value: $value) -> Self {
                    Self { gate: Condvar::new(), value: atomic::$name::new(value) }
                }

                fn pass_gate(&self) -> &atomic::$name {
                    self.gate.notify_all();
                    &self.value
                }

                pub(crate) fn load(&self, order: Ordering) -> $value {
                    self.pass_gate().load(order)
                }

                pub(crate) fn store(&self, value: $value, order: Ordering) {
                    self.pass_gate().store(value, order);
                }

                pub(crate) fn swap(&self, value: $value, order: Ordering) -> $value {
                    self.pass_gate().swap(value, order)
                }

                pub(crate) fn fetch_or(&self, value: $value, order: Ordering) -> $value {
                    self.pass_gate().fetch_or(value, order)
                }

                pub(crate) fn compare_exchange(
                    &self,
                    current: $value,
                    new: $value,
                    success: Ordering,
                    failure: Ordering,
                ) -> Result<$value, $value> {
                    self.pass_gate().compare_exchange(current, new, success, failure)
                }
            }
        )* };
    }
    atomics!(AtomicU8: u8, AtomicU16: u16, AtomicU32: u32, AtomicU64: u64, AtomicUsize: usize, AtomicBool: bool);

    macro_rules! sums {
        ($($name:ident: $value:ty),*) => { $(
            impl $name {
                pub(crate) fn fetch_add(&self, value: $value, order: Ordering) -> $value {
                    self.pass_gate().fetch_add(value, order)
                }

                pub(crate) fn fetch_sub(&self, value: $value, order: Ordering) -> $value {
                    self.pass_gate().fetch_sub(value, order)
                }
            }
        )* };
    }
    sums!(AtomicU64: u64, AtomicUsize: usize);

    impl AtomicU64 {
        pub(crate) fn fetch_max(&self, value: u64, order: Ordering) -> u64 {
            self.pass_gate().fetch_max(value, order)
        }

        pub(crate) fn try_update(
            &self,
            success: Ordering,
            failure: Ordering,
            update: impl FnMut(u64) -> Option<u64>,
        ) -> Result<u64, u64> {
            self.pass_gate().fetch_update(success, failure, update)
        }
    }
}

/// A replacement for `parking_lot::Mutex`.
#[derive(Debug, Default)]
pub(crate) struct Mutex<T>(loom::sync::Mutex<T>);

impl<T> Mutex<T> {
    pub(crate) fn new(value: T) -> Self {
        Self(loom::sync::Mutex::new(value))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        self.0.lock().expect("lock is poisoned")
    }

    pub(crate) fn try_lock(&self) -> Option<MutexGuard<'_, T>> {
        self.0.try_lock().ok()
    }
}

/// A replacement for `parking_lot::RwLock`.
#[derive(Debug, Default)]
pub(crate) struct RwLock<T>(loom::sync::RwLock<T>);

impl<T> RwLock<T> {
    pub(crate) fn new(value: T) -> Self {
        Self(loom::sync::RwLock::new(value))
    }

    pub(crate) fn read(&self) -> loom::sync::RwLockReadGuard<'_, T> {
        self.0.read().expect("lock is poisoned")
    }

    pub(crate) fn write(&self) -> loom::sync::RwLockWriteGuard<'_, T> {
        self.0.write().expect("lock is poisoned")
    }
}

/// A replacement for `crossbeam_utils::Backoff`. It tells loom that this thread waits for another thread.
pub(crate) struct Backoff;

impl Backoff {
    pub(crate) fn new() -> Self {
        Self
    }

    pub(crate) fn snooze(&self) {
        loom::thread::yield_now();
    }
}
