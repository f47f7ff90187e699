//! Tests with many concurrent threads.

use std::{
    collections::HashMap,
    sync::{
        Barrier,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
};

use super::*;
use crate::table::{Unpublished, primitives::sync::Backoff};

const THREADS: u64 = 8;

/// For each key: the permits that the threads admitted, and the permits that were drained from the table.
struct Outcome {
    admitted: Vec<u64>,
    drained: HashMap<Digest, u64>,
    spec: Arc<ScopeSpec>,
    wakes: u64,
}

/// Runs `THREADS` threads, each of which makes `calls` decisions on random keys. Meanwhile, one thread collects the
/// unpublished permits, and another thread sweeps the table. The clock stands still.
fn storm(quota: Quota, keys: u64, calls: u64, cost: u64) -> Outcome {
    let (table, spec) = table_of(1 << 14, true, quota);
    table.scopes().set_peers(4, 0);
    let wakes = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&wakes);
    table.on_urgent(move || {
        counted.fetch_add(1, Ordering::Relaxed);
    });
    let admitted: Vec<AtomicU64> = (0..keys).map(|_| AtomicU64::new(0)).collect();
    let digests: Vec<Digest> = (0..keys).map(|key| digest(&spec, key)).collect();
    let now = Timestamp::from_millis(1_000);
    let done = AtomicBool::new(false);
    let start = Barrier::new(THREADS as usize + 2);
    let mut drained: Vec<Unpublished> = Vec::new();
    thread::scope(|scope| {
        let deciders: Vec<_> = (0..THREADS)
            .map(|thread| {
                let table = &table;
                let spec = &spec;
                let admitted = &admitted;
                let digests = &digests;
                let start = &start;
                scope.spawn(move || {
                    let mut rng = TestRng(thread);
                    let meter = spec.meter();
                    start.wait();
                    for _ in 0..calls {
                        let key = (rng.next_u64() % keys) as usize;
                        if table.decide(&meter, digests[key], cost, now).allowed {
                            admitted[key].fetch_add(cost, Ordering::Relaxed);
                        }
                    }
                })
            })
            .collect();
        let drainer = scope.spawn(|| {
            let mut drained = Vec::new();
            start.wait();
            while !done.load(Ordering::Relaxed) {
                table.drain_urgent(Timestamp::ZERO, &mut drained);
                table.drain_urgent(Timestamp::ZERO, &mut drained);
                table.drain_dirty(Timestamp::ZERO, &mut drained);
                thread::yield_now();
            }
            drained
        });
        let sweeper = scope.spawn(|| {
            start.wait();
            while !done.load(Ordering::Relaxed) {
                sweep_all(&table, Duration::ZERO, now);
            }
        });
        for decider in deciders {
            decider.join().expect("a decider panicked");
        }
        done.store(true, Ordering::Relaxed);
        drained = drainer.join().expect("the drainer panicked");
        sweeper.join().expect("the sweeper panicked");
    });
    table.drain_dirty(Timestamp::ZERO, &mut drained);
    let mut left = Vec::new();
    table.drain_urgent(Timestamp::ZERO, &mut left);
    table.drain_dirty(Timestamp::ZERO, &mut left);
    assert!(left.is_empty(), "a drain left {left:?}");
    let mut sums = HashMap::new();
    for unpublished in drained {
        assert_ne!(unpublished.permits, 0);
        *sums.entry(unpublished.digest).or_default() += unpublished.permits;
    }
    let admitted = admitted.into_iter().map(AtomicU64::into_inner).collect();
    Outcome { admitted, drained: sums, spec, wakes: wakes.load(Ordering::Relaxed) }
}

/// Checks that `drain_urgent` and `drain_dirty` returned each admitted permit exactly once.
fn assert_drained_once(outcome: &Outcome) {
    for (key, admitted) in outcome.admitted.iter().enumerate() {
        let drained = outcome.drained.get(&digest(&outcome.spec, key as u64)).copied().unwrap_or_default();
        assert_eq!(drained, *admitted, "key {key}: drained and admitted permits differ");
    }
    let has_other_keys = outcome.drained.len() > outcome.admitted.len();
    assert!(!has_other_keys, "the drain returned keys that were never requested");
}

#[test]
fn many_threads_on_one_key_admit_exactly_its_burst() {
    let outcome = storm(Quota::per_second(5_000), 1, 5_000, 1);
    assert_eq!(outcome.admitted, [5_000]);
    assert_drained_once(&outcome);
    assert!(outcome.wakes > 0);
}

#[test]
fn concurrent_requests_get_all_their_permits_or_none() {
    // Each request costs 7 permits. The burst of 1,000 permits is not a multiple of 7, so 6 permits are left.
    let outcome = storm(Quota::per_second(1_000), 1, 2_000, 7);
    assert_eq!(outcome.admitted, [994]);
    assert_drained_once(&outcome);
}

#[test]
fn many_threads_admit_at_most_one_burst_per_key() {
    let outcome = storm(Quota::per_second(10), 1_000, 5_000, 1);
    for (key, admitted) in outcome.admitted.iter().enumerate() {
        assert!(*admitted <= 10, "{admitted} permits were admitted for key {key}");
    }
    // Each of the 1,000 keys gets about 40 calls, but has only 10 permits. So nearly all permits are used up.
    assert!(outcome.admitted.iter().sum::<u64>() > 9_500);
    assert_drained_once(&outcome);
}

#[test]
fn concurrent_decisions_lose_no_charge_from_peers() {
    // The clock is frozen, so the bucket never refills and the order of operations does not matter.
    let (table, spec) = table_of(1 << 12, true, Quota::per_second(1_000));
    let digest = digest(&spec, 1);
    let now = Timestamp::from_millis(1_000);
    let admitted = AtomicU64::new(0);
    thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                for _ in 0..100 {
                    let allowed = table.decide(&spec.meter(), digest, 1, now).allowed;
                    admitted.fetch_add(allowed.into(), Ordering::Relaxed);
                }
            });
            scope.spawn(|| {
                for _ in 0..100 {
                    table.merge_usage(&spec.meter(), digest, PeerUsage::of(1, now), now);
                }
            });
        }
    });
    assert_eq!(admitted.into_inner(), 400);
    assert_eq!(table.peek(&spec.meter(), digest, 1, now).remaining, 200);
    // This node publishes only the permits that it admitted itself, not those that peers admitted.
    let mut drained = Vec::new();
    table.drain_dirty(Timestamp::ZERO, &mut drained);
    assert_eq!(drained.iter().map(|unpublished| unpublished.permits).sum::<u64>(), 400);
}

#[test]
#[ignore = "takes seconds"]
fn key_stays_urgent_while_it_has_unpublished_permits() {
    let (table, spec) = table_of(1 << 12, true, Quota::per_day(1_000_000));
    // With 2^30 peers, every permit must be published immediately: the threshold is `remaining / (2 * peers)`.
    table.scopes().set_peers(1 << 30, 0);
    let meter = spec.meter();
    let key = digest(&spec, 1);
    let now = Timestamp::from_millis(1_000);
    let rounds = 50_000;
    let started = AtomicU64::new(0);
    let decided = AtomicU64::new(0);
    let wait_for = |reached: &AtomicU64, round| {
        let backoff = Backoff::new();
        while reached.load(Ordering::Acquire) < round {
            backoff.snooze();
        }
    };
    // Slow writes to this large array encourage the CPU to reorder memory accesses in `drain_dirty`. Without them, the
    // test would rarely catch an ordering bug.
    let distant: Vec<AtomicU64> = (0..1 << 20).map(AtomicU64::new).collect();
    let mut rng = TestRng(1);
    let mut missed = 0;
    let mut drained = Vec::new();
    thread::scope(|scope| {
        // In each round, this thread admits one permit while the other thread drains the table.
        scope.spawn(|| {
            for round in 1..=rounds {
                wait_for(&started, round);
                let _allowed = table.decide(&meter, key, 1, now);
                decided.store(round, Ordering::Release);
            }
        });
        for round in 1..=rounds {
            started.store(round, Ordering::Release);
            for _ in 0..round % 16 {
                std::hint::spin_loop();
            }
            for _ in 0..4 {
                distant[rng.next_u64() as usize % distant.len()].store(round, Ordering::Relaxed);
            }
            table.drain_dirty(now, &mut drained);
            wait_for(&decided, round);
            missed += u64::from(table.unpublished() != 0 && !table.is_urgent());
            table.drain_dirty(now, &mut drained);
        }
    });
    assert_eq!(missed, 0, "number of rounds in which an urgent permit did not wake the gossip task");
    assert_eq!(drained.iter().map(|unpublished| unpublished.permits).sum::<u64>(), rounds);
}
