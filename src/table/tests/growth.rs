//! Tests of a table that grows by one group at a time, and of groups that overflow.

use std::{
    collections::HashMap,
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use super::*;
use crate::table::Request;

/// A quota so slow that no bucket becomes full again during a test.
fn slow() -> Quota {
    Quota::per_day(1_000)
}

const NOW: Timestamp = Timestamp::from_millis(1_000);

#[test]
#[ignore = "takes seconds"]
fn buckets_keep_their_state_when_the_table_grows() {
    let (table, spec) = table_of(1 << 17, true, slow());
    let level = |key: u64| 1 + key % 1_000;
    for key in 0..100_000 {
        assert!(table.decide(&spec.meter(), digest(&spec, key), level(key), NOW).allowed);
        // Check a key that was added earlier. Its bucket may have moved several times since then.
        let earlier = key / 7;
        assert_eq!(table.peek(&spec.meter(), digest(&spec, earlier), 1, NOW).remaining, 1_000 - level(earlier));
    }
    assert_eq!(table.stats(), TableStats { keys: 100_000, ..TableStats::default() });
    for key in 0..100_000 {
        assert_eq!(table.peek(&spec.meter(), digest(&spec, key), 1, NOW).remaining, 1_000 - level(key), "key {key}");
    }
    // The drain must find all unpublished permits, even in buckets that have moved.
    let mut drained = Vec::new();
    table.drain_dirty(NOW, &mut drained);
    let published: HashMap<Digest, u64> =
        drained.iter().map(|unpublished| (unpublished.digest, unpublished.permits)).collect();
    assert_eq!((drained.len(), published.len()), (100_000, 100_000));
    assert!((0..100_000).all(|key| published[&digest(&spec, key)] == level(key)));
}

#[test]
fn urgent_bucket_stays_urgent_when_the_table_grows() {
    let (table, spec) = table_of(1 << 14, true, slow());
    table.scopes().set_peers(3, 0);
    // The first thousand keys use up all their permits. Ten thousand others use one each, and make the table grow.
    for key in 0..1_000 {
        assert!(table.decide(&spec.meter(), digest(&spec, key), 1_000, NOW).allowed);
    }
    for key in 1_000..11_000 {
        assert!(table.decide(&spec.meter(), digest(&spec, key), 1, NOW).allowed);
    }
    let mut drained = Vec::new();
    table.drain_urgent(NOW, &mut drained);
    let mut permits: Vec<u64> = drained.iter().map(|unpublished| unpublished.permits).collect();
    permits.dedup();
    assert_eq!((drained.len(), permits), (1_000, vec![1_000]));
}

#[test]
#[ignore = "takes seconds"]
fn overflow_groups_are_reused() {
    let (table, spec) = table_of(1 << 14, false, Quota::per_second(10));
    // Without reuse, the pool of overflow groups would run out long before the last round.
    for round in 1..80 {
        let now = Timestamp::from_millis(round * 100_000);
        for key in 0..1 << 14 {
            assert!(table.decide(&spec.meter(), digest(&spec, round << 32 | key), 10, now).allowed);
        }
        assert_eq!(table.stats().keys, 1 << 14);
        sweep_all(&table, Duration::from_secs(1), now.saturating_add(Duration::from_secs(10)));
        assert_eq!(table.stats().keys, 0);
    }
    assert_eq!(table.stats().untracked, 0);
}

#[test]
fn similar_digests_spread_over_all_groups() {
    let (table, spec) = table_of(1 << 14, false, slow());
    for number in 0..1 << 14 {
        // These digests differ in only 14 bits, and their low bits are equal.
        let digest = Digest::from_words(number << 40, 77);
        assert!(table.decide(&spec.meter(), digest, 1_000, NOW).allowed);
    }
    let stats = table.stats();
    assert_eq!((stats.keys, stats.untracked, stats.recycled), (1 << 14, 0, 0));
}

#[test]
fn colliding_keys_that_get_no_bucket_are_still_limited() {
    let (table, spec) = table_of(1 << 12, false, slow());
    // Unlike a client, the test knows the salt. So it can choose keys that belong to the same group.
    let hash = |digest| table.salt().hash(digest);
    let crowd = (0..).map(|number| digest(&spec, number)).filter(|digest| hash(*digest) % (1 << 14) == 5);
    let crowd: Vec<Digest> = crowd.take(60).collect();
    for key in &crowd {
        assert!(table.decide(&spec.meter(), *key, 1_000, NOW).allowed);
        assert!(!table.decide(&spec.meter(), *key, 1, NOW).allowed, "{key:?} exceeded its burst");
    }
    // The home group and its eight overflow groups have four seats each.
    let stats = table.stats();
    assert_eq!((stats.keys, stats.untracked), (36, 24));
}

#[test]
fn key_with_a_zero_digest_works_like_any_other() {
    let (table, spec) = table_of(1 << 12, false, slow());
    let zero = Digest::from_bytes([0; Digest::LEN]);
    assert_eq!(table.peek(&spec.meter(), zero, 1, NOW).remaining, 1_000);
    assert!(table.decide(&spec.meter(), zero, 1_000, NOW).allowed);
    assert!(!table.decide(&spec.meter(), zero, 1, NOW).allowed);
    assert_eq!(table.stats().keys, 1);
}

/// Makes random calls for keys that only this thread uses, and compares the results with a plain map. Prints the seed,
/// so that the calls can be repeated. Returns the number of admitted permits.
///
/// During these calls, other threads grow, sweep and drain the table. The clock is frozen, so that all threads agree on
/// whether a bucket is full.
fn compare_with_a_map(table: &Table, spec: &ScopeSpec, seed: u64) -> u64 {
    println!("seed {seed}");
    let mut rng = TestRng(seed);
    let mut model: HashMap<u64, Tat> = HashMap::new();
    let gcra = spec.gcra();
    let mut admitted = 0;
    for step in 0..60_000_u64 {
        let now = NOW;
        // The key is drawn from a range that grows during the test.
        let key = (seed << 32) | (rng.next_u64() % (step / 4 + 1));
        let tat = model.get(&key).copied().unwrap_or_default();
        let cost = rng.next_u64() % 400;
        match rng.next_u64() % 8 {
            0 => {
                let usage = PeerUsage::of(cost, now);
                table.merge_usage(&spec.meter(), digest(spec, key), usage, now);
                model.insert(key, gcra.charge(tat, now, cost));
            }
            1 => {
                let remaining = table.peek(&spec.meter(), digest(spec, key), 1, now).remaining;
                assert_eq!(remaining, gcra.allowed(tat, now).remaining, "seed {seed}, step {step}");
            }
            _ => {
                let allowed = table.decide(&spec.meter(), digest(spec, key), cost, now).allowed;
                let after = gcra.admit(tat, now, cost);
                assert_eq!(allowed, after.is_some(), "seed {seed}, step {step}");
                if let (Some(after), 1..) = (after, cost) {
                    model.insert(key, after);
                    admitted += cost;
                }
            }
        }
    }
    admitted
}

#[test]
#[ignore = "takes seconds"]
fn table_behaves_like_a_map_under_concurrent_calls() {
    let (table, spec) = table_of(1 << 17, true, Quota::per_second(1_000));
    table.scopes().set_peers(3, 0);
    let done = AtomicBool::new(false);
    let (admitted, mut drained) = thread::scope(|scope| {
        let deciders: Vec<_> = (1..=6)
            .map(|seed| {
                let table = &table;
                let spec = &spec;
                scope.spawn(move || compare_with_a_map(table, spec, seed))
            })
            .collect();
        let collector = scope.spawn(|| {
            let mut drained = Vec::new();
            while !done.load(Ordering::Relaxed) {
                table.drain_urgent(NOW, &mut drained);
                table.drain_dirty_from(0, drained.len() + 100, NOW, &mut drained);
                thread::yield_now();
            }
            drained
        });
        let sweeper = scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                sweep_all(&table, Duration::ZERO, NOW);
            }
        });
        let outcomes: Vec<_> = deciders.into_iter().map(|decider| decider.join()).collect();
        done.store(true, Ordering::Relaxed);
        let admitted: u64 = outcomes.into_iter().map(|outcome| outcome.expect("a decider failed")).sum();
        sweeper.join().expect("the sweeper failed");
        (admitted, collector.join().expect("the collector failed"))
    });
    table.drain_dirty(NOW, &mut drained);
    assert_eq!(
        drained.iter().map(|unpublished| unpublished.permits).sum::<u64>(),
        admitted,
        "some admitted permits were never collected for publication, or were collected twice"
    );
}

#[test]
fn table_grows_fast_enough_for_requests_with_many_keys() {
    const KEYS: u64 = 1 << 14;
    let (table, spec) = table_of(1 << 16, false, slow());
    let now = Timestamp::from_millis(1_000);
    for first in (0..KEYS).step_by(64) {
        let request = |key| Request { meter: spec.meter(), digest: digest(&spec, key), cost: 1 };
        let requests: Vec<_> = (first..first + 64).map(request).collect();
        assert!(table.decide_each(&mut requests.to_vec(), || now).overall().is_some_and(|decision| decision.allowed));
    }
    let stats = table.stats();
    assert_eq!((stats.keys, stats.recycled, stats.untracked), (KEYS, 0, 0));
}
