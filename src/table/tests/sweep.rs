//! Tests of the sweep: which buckets it drops, and which it must keep.

use std::thread;

use super::*;

#[test]
fn sweep_drops_only_buckets_that_were_full_for_a_while() {
    let (table, spec) = table_of(1 << 12, false, Quota::per_second(1).burst(10));
    let meter = spec.meter();
    let start = Timestamp::from_millis(100_000);
    assert!(table.decide(&meter, digest(&spec, 1), 1, start).allowed);
    assert!(table.decide(&meter, digest(&spec, 2), 10, start).allowed);
    // The bucket of key 1 refills in 1 s, and the bucket of key 2 in 10 s.
    let idle = Duration::from_secs(5);
    for (second, keys) in [(0, 2), (5, 2), (6, 1), (14, 1), (15, 0)] {
        sweep_all(&table, idle, start.saturating_add(Duration::from_secs(second)));
        assert_eq!(table.stats().keys, keys, "after {second} s");
    }
    assert_eq!(table.stats().idle, 2);
}

#[test]
fn sweep_with_an_outdated_time_keeps_recently_used_buckets() {
    let (table, spec) = table_of(1 << 12, false, Quota::per_second(1_000_000).burst(1));
    let captured = Timestamp::from_millis(100_000);
    for (key, later) in [(1, Duration::from_millis(1)), (2, Duration::from_nanos(1))] {
        let touched = captured.saturating_add(later);
        assert!(table.decide(&spec.meter(), digest(&spec, key), 1, touched).allowed);
        sweep_all(&table, Duration::ZERO, captured);
        assert_eq!(table.stats().keys, key, "dropped a bucket used {later:?} after the sweep's timestamp");
        assert!(!table.decide(&spec.meter(), digest(&spec, key), 1, touched).allowed);
    }
}

#[test]
fn sweep_never_drops_a_spent_bucket() {
    let (table, spec) = table_of(1 << 12, false, Quota::per_day(3));
    let start = Timestamp::from_millis(1_000);
    assert!(table.decide(&spec.meter(), digest(&spec, 1), 3, start).allowed);
    for hour in 0..8 {
        let now = start.saturating_add(Duration::from_secs(hour * 3_600 - hour.min(1)));
        sweep_all(&table, Duration::ZERO, now);
        assert!(!table.decide(&spec.meter(), digest(&spec, 1), 1, now).allowed, "after {hour} h");
    }
}

#[test]
fn sweep_keeps_unpublished_permits() {
    let (table, spec) = table_of(1 << 12, true, Quota::per_second(10));
    assert!(table.decide(&spec.meter(), digest(&spec, 1), 1, Timestamp::from_millis(1_000)).allowed);
    let later = Timestamp::from_millis(100_000);
    sweep_all(&table, Duration::from_secs(1), later);
    assert_eq!(table.stats().keys, 1);
    let mut drained = Vec::new();
    table.drain_dirty(Timestamp::ZERO, &mut drained);
    assert_eq!(drained.len(), 1);
    sweep_all(&table, Duration::from_secs(1), later);
    assert_eq!(table.stats().keys, 0);
}

#[test]
fn admissions_are_published_once_even_if_the_bucket_is_dropped() {
    let (table, spec) = table_of(1 << 12, true, Quota::per_second(10));
    table.scopes().set_peers(1, 0);
    let key = digest(&spec, 1);
    let mut drained = Vec::new();
    // `drain_urgent` takes the permits, but the group stays marked as dirty. `drain_dirty` must not take them again.
    assert!(table.decide(&spec.meter(), key, 10, Timestamp::from_millis(1_000)).allowed);
    table.drain_urgent(Timestamp::ZERO, &mut drained);
    sweep_all(&table, Duration::ZERO, Timestamp::from_millis(10_000));
    assert_eq!(table.stats().keys, 0);
    assert!(table.decide(&spec.meter(), key, 4, Timestamp::from_millis(10_000)).allowed);
    table.drain_dirty(Timestamp::ZERO, &mut drained);
    table.drain_dirty(Timestamp::ZERO, &mut drained);
    let permits: Vec<u64> = drained.iter().map(|unpublished| unpublished.permits).collect();
    assert_eq!(permits, [10, 4]);
}

#[test]
fn one_sweep_call_drops_a_bounded_number_of_buckets() {
    let (table, spec) = table_of(1 << 14, false, Quota::per_second(10));
    for key in 0..10_000 {
        assert!(table.decide(&spec.meter(), digest(&spec, key), 1, Timestamp::from_millis(1_000)).allowed);
    }
    let now = Timestamp::from_millis(100_000);
    let mut at = SweepPosition::default();
    let mut calls = 0;
    loop {
        let before = table.stats().idle;
        at = table.sweep(at, 16, Duration::from_secs(1), now);
        calls += 1;
        // A call may check more than 16 seats, because it always finishes a group and its overflow groups.
        assert!(table.stats().idle - before < 16 + 20);
        if at.is_start() {
            break;
        }
    }
    assert_eq!((table.stats().keys, table.stats().idle), (0, 10_000));
    assert!(calls >= 10_000 / 20, "{calls} calls");
}

#[test]
fn sweep_drops_nothing_before_the_idle_time_has_passed() {
    let (table, spec) = table_of(1 << 12, false, Quota::per_second(10));
    assert!(table.decide(&spec.meter(), digest(&spec, 1), 1, Timestamp::ZERO).allowed);
    sweep_all(&table, Duration::MAX, Timestamp::MAX);
    sweep_all(&table, Duration::from_secs(10), Timestamp::from_millis(9_000));
    assert_eq!(table.stats().keys, 1);
}

#[test]
fn sweep_applies_the_refill_rate_of_each_scope() {
    let (table, soon) = table_of(1 << 12, false, Quota::per_second(10));
    let late = table.scopes().get_or_add("late", Quota::per_day(3));
    let start = Timestamp::from_millis(100_000);
    for key in 0..100 {
        assert!(table.decide(&soon.meter(), digest(&soon, key), 1, start).allowed);
        assert!(table.decide(&late.meter(), digest(&late, key), 3, start).allowed);
    }
    let later = start.saturating_add(Duration::from_secs(3_600));
    sweep_all(&table, Duration::from_secs(1), later);
    assert_eq!(table.stats().keys, 100);
    for key in 0..100 {
        assert!(!table.decide(&late.meter(), digest(&late, key), 1, later).allowed, "key {key} got its permits back");
    }
}

#[test]
fn new_key_finds_room_during_a_sweep() {
    let cap = 30;
    let (table, spec) = table_of(cap, false, Quota::per_second(10));
    for key in 0..cap as u64 {
        assert!(table.decide(&spec.meter(), digest(&spec, key), 1, Timestamp::from_millis(1_000)).allowed);
    }
    let last = table.index.len() - 1;
    let later = Timestamp::from_millis(100_000);
    let new_key = (cap as u64..)
        .map(|key| digest(&spec, key))
        .find(|key| table.index.lock(table.place(*key)).number() != last)
        .expect("most keys belong to other groups");
    // This lock stops the sweep at the last group, after the sweep has emptied all other groups.
    let locked = table.index.lock_home(last);
    thread::scope(|scope| {
        scope.spawn(|| table.sweep(SweepPosition::default(), usize::MAX, Duration::from_secs(1), later));
        while (0..last).any(|home| table.index.lock_home(home).seats().next().is_some()) {
            thread::yield_now();
        }
        assert!(table.decide(&spec.meter(), new_key, 1, later).allowed);
        drop(locked);
    });
    assert_eq!(table.stats().untracked, 0);
}
