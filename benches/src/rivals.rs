//! The limiters that the benchmarks compare, behind a common trait.

use std::{
    collections::HashMap,
    num::NonZeroU32,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use crossbeam_utils::CachePadded;
use parking_lot::Mutex;
use peerlimit::{
    Clock, Limiter, Quota,
    bucket::{Gcra, Tat},
    crdt::{Digest, DigestKey, KeyHasher},
    table::{Meter, ScopeSpec, Table, TableOptions},
};

/// The table capacity. It is close to that of [`Limiter::local`] (about 1.2 million keys), to keep the comparison fair.
pub const MAX_KEYS: usize = 1 << 20;

/// A rate limiter to benchmark.
pub trait Rival: Sync {
    /// Returns whether a request for `key` is admitted. `thread` is the number of the calling thread.
    #[allow(clippy::ptr_arg, reason = "governor needs a reference to its key type, which is `String`")]
    fn allow(&self, thread: usize, key: &String) -> bool;
}

impl Rival for peerlimit::Scope {
    #[inline]
    fn allow(&self, _thread: usize, key: &String) -> bool {
        self.check(key).allowed
    }
}

impl Rival for Limiter {
    #[inline]
    fn allow(&self, _thread: usize, key: &String) -> bool {
        self.check(key).allowed
    }
}

/// The table of this library, without the rest of a [`Limiter`]. For a decision, it computes the digest of the key,
/// reads the clock, and updates a bucket.
pub struct BareTable {
    pub table: Table,
    pub clock: Clock,
    spec: Arc<ScopeSpec>,
}

impl BareTable {
    pub fn new(quota: Quota, options: TableOptions) -> Self {
        let table = Table::new(options);
        let spec = table.scopes().get_or_add("", quota);
        Self { table, clock: Clock::system(), spec }
    }

    /// Creates a table for a limiter without peers, such as [`Limiter::local`].
    pub fn local(quota: Quota) -> Self {
        Self::new(quota, TableOptions { max_keys: MAX_KEYS, publish: false, seed: [1, 2] })
    }

    pub fn meter(&self) -> Meter {
        self.spec.meter()
    }

    pub fn digest(&self, key: &str) -> Digest {
        self.spec.digest(key.as_bytes())
    }
}

impl Rival for BareTable {
    #[inline]
    fn allow(&self, _thread: usize, key: &String) -> bool {
        let place = self.table.place(self.digest(key));
        let now = self.clock.now();
        self.table.decide_at(place, &self.meter(), 1, now, || now).allowed
    }
}

/// The `governor` crate's default keyed limiter, which stores `String` keys in a `DashMap`.
pub type Governor = governor::DefaultKeyedRateLimiter<String>;

pub fn governor(quota: Quota) -> Governor {
    let number = |number| u32::try_from(number).ok().and_then(NonZeroU32::new).expect("within governor's bounds");
    let interval = quota.period() / number(quota.count()).get();
    let same = governor::Quota::with_period(interval).expect("not zero");
    Governor::dashmap(same.allow_burst(number(quota.burst_size())))
}

impl Rival for Governor {
    #[inline]
    fn allow(&self, _thread: usize, key: &String) -> bool {
        self.check_key(key).is_ok()
    }
}

/// A `rateguard` node without peers.
///
/// Its runtime is never driven, so its background task takes no CPU time from the measurements. [`Limiter::local`] has
/// no background task either.
pub struct Rateguard {
    guard: rateguard::Guard,
    _runtime: tokio::runtime::Runtime,
}

impl Rateguard {
    /// rateguard's default number of keys.
    const DEFAULT_KEYS: usize = 4_096;

    /// Creates a node with room for `keys` keys.
    pub fn new(limit: rateguard::Limit, keys: usize) -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        let builder = rateguard::Guard::builder().bind("127.0.0.1:0").default_limit(limit);
        let builder = builder.tracked_keys(keys.max(Self::DEFAULT_KEYS));
        let guard = {
            let _context = runtime.enter();
            builder.spawn().expect("a node on loopback")
        };
        Self { guard, _runtime: runtime }
    }
}

impl Rival for Rateguard {
    #[inline]
    fn allow(&self, _thread: usize, key: &String) -> bool {
        self.guard.check(key).is_allowed()
    }
}

/// A hash map in a mutex: the simplest limiter.
pub struct MutexMap {
    map: Mutex<HashMap<String, Tat>>,
    gcra: Gcra,
    clock: Clock,
}

impl MutexMap {
    pub fn new(quota: Quota) -> Self {
        Self { map: Mutex::default(), gcra: Gcra::new(&quota), clock: Clock::system() }
    }
}

impl Rival for MutexMap {
    #[inline]
    fn allow(&self, _thread: usize, key: &String) -> bool {
        let now = self.clock.now();
        let mut map = self.map.lock();
        let Some(tat) = map.get_mut(key) else {
            let first = self.gcra.admit(Tat::FULL, now, 1);
            map.extend(first.map(|tat| (key.clone(), tat)));
            return first.is_some();
        };
        let after = self.gcra.admit(*tat, now, 1);
        *tat = after.unwrap_or(*tat);
        after.is_some()
    }
}

/// A fake limiter that gives a lower bound for the cost of a decision. It only hashes the key, reads the clock, and
/// does one compare-and-swap.
///
/// Each thread gets its own atomic, unless there are fewer keys than threads. With a single key, all threads contend
/// for one atomic.
pub struct Floor {
    words: Vec<CachePadded<AtomicU64>>,
    hasher: KeyHasher,
    clock: Clock,
}

impl Floor {
    pub fn new(keys: usize, threads: usize) -> Self {
        let words = (0..keys.clamp(1, threads)).map(|_| CachePadded::default()).collect();
        Self { words, hasher: DigestKey::PUBLIC.hasher(""), clock: Clock::system() }
    }
}

impl Rival for Floor {
    #[inline]
    fn allow(&self, thread: usize, key: &String) -> bool {
        let digest = self.hasher.digest(key.as_bytes());
        let now = self.clock.now().as_nanos();
        let word = &self.words[thread % self.words.len()];
        // Relaxed is enough, because no other data depends on this number.
        let seen = word.load(Ordering::Relaxed);
        let swapped = word.compare_exchange_weak(seen, now ^ digest.word(), Ordering::Relaxed, Ordering::Relaxed);
        // Do not retry a failed compare-and-swap, or the result would depend on the amount of contention.
        std::hint::black_box(swapped).is_ok() || seen != 0
    }
}
