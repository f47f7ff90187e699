//! Tests of a table that gets more keys than `max_keys` allows.

use super::*;

/// A quota so slow that buckets regain no permits during a test.
fn slow() -> Quota {
    Quota::per_day(10)
}

#[test]
#[ignore = "a flood"]
fn flood_of_keys_stays_under_the_cap() {
    let cap = 1 << 12;
    let (table, spec) = table_of(cap, false, slow());
    let now = Timestamp::from_millis(1_000);
    for key in 0..10 * cap as u64 {
        assert!(table.decide(&spec.meter(), digest(&spec, key), 1, now).allowed);
        assert!(table.stats().keys <= cap as u64);
    }
    let stats = table.stats();
    assert!(stats.keys > cap as u64 * 9 / 10, "{stats:?}");
    assert_eq!(stats.recycled + stats.untracked + stats.keys, 10 * cap as u64);
}

#[test]
fn cap_need_not_be_a_power_of_two() {
    let cap = 1_025;
    let (table, spec) = table_of(cap, false, slow());
    for key in 0..10 * cap as u64 {
        assert!(table.decide(&spec.meter(), digest(&spec, key), 1, Timestamp::from_millis(1_000)).allowed);
    }
    assert!(table.stats().keys <= cap as u64, "{:?} at a cap of {cap}", table.stats());
}

#[test]
fn number_of_keys_stays_right_if_an_eviction_frees_no_seat_in_a_full_chain() {
    let (table, spec) = table_of(64, false, slow());
    let now = Timestamp::from_millis(1_000);
    let mut keys = (0..).map(|key| digest(&spec, key));
    keys.by_ref().take(64).for_each(|key| assert!(table.decide(&spec.meter(), key, 1, now).allowed));
    // These keys are spent, so the table evicts the buckets of other chains for them.
    for key in keys.filter(|key| table.index.lock(table.place(*key)).number() == 0).take(64) {
        let _decision = table.decide(&spec.meter(), key, 10, now);
    }
    let stored = (0..).map_while(|home| table.keys_of(home)).flatten().count() as u64;
    assert_eq!((table.stats().keys, stored), (63, 63));
}

#[test]
#[ignore = "a flood"]
fn updates_from_peers_respect_max_keys() {
    let cap = 1 << 12;
    let (table, spec) = table_of(cap, true, slow());
    for key in 0..4 * cap as u64 {
        let usage = PeerUsage::of(1, Timestamp::from_millis(1_000));
        table.merge_usage(&spec.meter(), digest(&spec, key), usage, Timestamp::from_millis(1_000));
        assert!(table.stats().keys <= cap as u64);
    }
}

#[test]
#[ignore = "a flood"]
fn spent_keys_stay_refused_during_a_flood_of_keys() {
    let cap = 1 << 12;
    let (table, spec) = table_of(cap, false, slow());
    let now = Timestamp::from_millis(1_000);
    let spent: Vec<Digest> = (0..100).map(|key| digest(&spec, u64::MAX - key)).collect();
    for key in &spent {
        assert!(table.decide(&spec.meter(), *key, 10, now).allowed);
    }
    for key in 0..10 * cap as u64 {
        let _admitted = table.decide(&spec.meter(), digest(&spec, key), 1, now);
    }
    for key in &spent {
        assert!(!table.decide(&spec.meter(), *key, 1, now).allowed, "{key:?} got its permits back");
    }
}

#[test]
fn full_buckets_are_evicted_before_those_in_use() {
    let cap = 1 << 12;
    let (table, spec) = table_of(cap, false, Quota::per_second(1).burst(10));
    let start = Timestamp::from_millis(1_000);
    let later = Timestamp::from_millis(100_000);
    // Fill the table with keys, wait until all buckets are full again, and then use one key.
    for key in 0..4 * cap as u64 {
        let _admitted = table.decide(&spec.meter(), digest(&spec, key), 1, start);
    }
    let in_use = digest(&spec, u64::MAX);
    assert!(table.decide(&spec.meter(), in_use, 5, later).allowed);
    // Let new keys replace a quarter of the buckets. The table must choose idle buckets, and keep the one in use.
    for key in 0..cap as u64 / 4 {
        let _admitted = table.decide(&spec.meter(), digest(&spec, (1 << 40) + key), 1, later);
    }
    assert_eq!(table.peek(&spec.meter(), in_use, 1, later).remaining, 5);
}

/// Returns a table filled to capacity with empty buckets, which take hours to regain a permit. The returned scope has no
/// bucket. It is in shadow mode, so its keys cannot take the room of these buckets.
fn full_of_spent_buckets(cap: usize, login: Quota) -> (Table, Arc<ScopeSpec>) {
    let (table, spec) = table_of(cap, true, login);
    spec.controls().set_shadow(true);
    let flood = table.scopes().get_or_add("flood", Quota::per_day(10));
    for key in 0..cap as u64 {
        assert!(table.decide(&flood.meter(), digest(&flood, key), 10, Timestamp::from_millis(1_000)).allowed);
    }
    assert_eq!(table.stats().keys, cap as u64);
    table.drain_dirty(Timestamp::from_millis(1_000), &mut Vec::new());
    (table, spec)
}

#[test]
fn quota_applies_to_new_keys_even_if_no_bucket_is_free() {
    const MINUTES: u64 = 10;
    let login = Quota::per_minute(5);
    let (table, spec) = full_of_spent_buckets(1 << 16, login);
    let attacked = digest(&spec, u64::MAX);
    let mut passed = 0;
    let mut asked = 0;
    let mut refused = 0;
    for tenth in 0..MINUTES * 600 {
        let now = Timestamp::from_millis(1_000 + tenth * 100);
        passed += u64::from(table.decide(&spec.meter(), attacked, 1, now).allowed);
        // A hundred other keys each send one request every 15 seconds.
        if tenth % 150 < 100 {
            asked += 1;
            refused += u64::from(!table.decide(&spec.meter(), digest(&spec, tenth % 150), 1, now).allowed);
        }
    }
    let quota = login.burst_size() + MINUTES * login.count();
    assert!(passed <= quota, "{passed} attempts passed, the quota allows {quota}");
    assert!(refused * 20 <= asked, "{refused} of {asked} requests of other keys were refused");
    assert!(table.stats().untracked > 0);
}

#[test]
fn updates_are_sent_and_applied_for_keys_in_shared_buckets() {
    let (table, spec) = full_of_spent_buckets(1 << 10, Quota::per_minute(60));
    let meter = spec.meter();
    let now = Timestamp::from_millis(1_000);
    let here = digest(&spec, 1);
    let there = digest(&spec, 2);
    for _ in 0..3 {
        assert!(table.decide(&meter, here, 2, now).allowed);
    }
    assert_eq!(table.unpublished(), 6);
    let mut drained = Vec::new();
    table.drain_dirty(now, &mut drained);
    let of_key: Vec<_> =
        drained.iter().map(|unpublished| (unpublished.scope, unpublished.digest, unpublished.permits)).collect();
    assert_eq!((of_key, table.unpublished()), (vec![(spec.index(), here, 6)], 0));

    table.merge_usage(&meter, there, PeerUsage::of(50, now), now);
    assert_eq!(table.peek(&meter, there, 1, now).remaining, 10);
    assert!(!table.decide(&meter, there, 11, now).allowed);
    let state = table.charge(&meter, there, 20, now);
    assert_eq!((state.allowed, state.retry_after), (false, Some(Duration::from_secs(10))));
}

#[test]
fn key_gets_its_whole_burst_after_shared_buckets_refill() {
    let (table, spec) = full_of_spent_buckets(1 << 10, Quota::per_day(10));
    let now = Timestamp::from_millis(1_000);
    let key = digest(&spec, 1);
    assert!(table.decide(&spec.meter(), key, 8, now).allowed);
    table.drain_dirty(now, &mut Vec::new());
    // The table was full, so the key used shared buckets. A day later, every bucket has refilled, and the table can
    // evict old keys to make room.
    let later = now.saturating_add(Duration::from_secs(24 * 60 * 60));
    assert!(table.decide(&spec.meter(), digest(&spec, 2), 1, later).allowed);
    assert_eq!(table.stats().recycled, 1);
    assert!(table.decide(&spec.meter(), key, 10, later).allowed, "the shared buckets are full again");
    assert!(!table.decide(&spec.meter(), key, 1, later).allowed);
}

#[test]
fn full_table_does_not_lose_unpublished_permits() {
    let cap = 1 << 10;
    let (table, spec) = table_of(cap, true, slow());
    let now = Timestamp::from_millis(1_000);
    let admitted: u64 =
        (0..4 * cap as u64).map(|key| u64::from(table.decide(&spec.meter(), digest(&spec, key), 1, now).allowed)).sum();
    assert!(admitted > cap as u64);
    let mut drained = Vec::new();
    table.drain_dirty(Timestamp::ZERO, &mut drained);
    assert_eq!(drained.iter().map(|unpublished| unpublished.permits).sum::<u64>(), admitted);
}

#[test]
fn table_is_reusable_after_a_flood() {
    let (table, spec) = table_of(1 << 14, false, Quota::per_second(10));
    for round in 0..3_u64 {
        let now = Timestamp::from_millis(1_000 + round * 100_000);
        for key in 0..1 << 13 {
            assert!(table.decide(&spec.meter(), digest(&spec, round << 20 | key), 10, now).allowed);
        }
        sweep_all(&table, Duration::from_secs(1), now.saturating_add(Duration::from_secs(10)));
        assert_eq!(table.stats().keys, 0);
    }
    // The next sweep drops some of these buckets, and moves others out of overflow groups. The table must still find
    // the moved buckets.
    let now = Timestamp::from_millis(1_000_000);
    for key in 0..1 << 13 {
        assert!(table.decide(&spec.meter(), digest(&spec, key), if key % 100 == 0 { 10 } else { 1 }, now).allowed);
    }
    // After 500 ms, the keys that used one permit have fully refilled. The keys that used all ten have not.
    let later = now.saturating_add(Duration::from_millis(500));
    sweep_all(&table, Duration::ZERO, later);
    for key in 0..1 << 13 {
        let remaining = table.peek(&spec.meter(), digest(&spec, key), 1, later).remaining;
        assert_eq!(remaining, if key % 100 == 0 { 5 } else { 10 }, "key {key}");
    }
}

#[test]
#[ignore = "takes seconds"]
fn detached_table_evicts_buckets_with_unpublished_permits() {
    let cap = 1 << 12;
    let (table, spec) = table_of(cap, true, Quota::per_second(10));
    let now = Timestamp::from_millis(1_000);
    for key in 0..4 * cap as u64 {
        assert!(table.decide(&spec.meter(), digest(&spec, key), 1, now).allowed);
    }
    assert!(table.stats().untracked > 0, "buckets with unpublished permits are not recycled");
    table.detach(now);
    let later = Timestamp::from_millis(2_000);
    let before = table.stats().untracked;
    for key in 0..4 * cap as u64 {
        assert!(table.decide(&spec.meter(), digest(&spec, u64::MAX - key), 1, later).allowed);
    }
    assert_eq!(table.stats().untracked, before);
    assert!(table.stats().keys <= cap as u64);
}

#[test]
fn eviction_prefers_the_buckets_that_have_used_least() {
    let cap = 1 << 12;
    let (table, spec) = table_of(cap, false, Quota::per_day(50));
    let now = Timestamp::from_millis(1_000);
    // Half of the keys have one permit left, and the others 48.
    for key in 0..cap as u64 {
        assert!(table.decide(&spec.meter(), digest(&spec, key), if key % 2 == 0 { 49 } else { 2 }, now).allowed);
    }
    assert!(!table.is_short_of_memory(now));
    for key in 0..cap as u64 {
        assert!(table.decide(&spec.meter(), digest(&spec, u64::MAX - key), 2, now).allowed);
    }
    let is_forgotten = |key: &u64| table.peek(&spec.meter(), digest(&spec, *key), 1, now).remaining == 50;
    let forgotten = (0..cap as u64).step_by(2).filter(is_forgotten).count();
    assert!(forgotten <= 2, "{forgotten} nearly spent keys were forgotten");
    assert_eq!(table.stats().forgotten, cap as u64);
}

#[test]
fn shortage_lasts_until_the_forgotten_bucket_would_be_full() {
    let (table, spec) = table_of(1, false, Quota::per_day(24));
    let hours = |hours: u64| Timestamp::from_millis(1_000 + hours * 3_600_000);
    for key in 0..2 {
        assert!(table.decide(&spec.meter(), digest(&spec, key), 5, hours(0)).allowed);
    }
    assert_eq!([4, 5].map(|at| table.is_short_of_memory(hours(at))), [true, false]);
}

#[test]
#[ignore = "a flood"]
fn flood_in_one_scope_makes_no_small_scope_forget() {
    let cap = 1 << 12;
    let now = Timestamp::from_millis(1_000);
    // The flood leaves permits in its buckets, or spends them. It comes after the paid keys, or before them.
    for (cost, is_first) in [(1, false), (20, false), (1, true), (20, true)] {
        let (table, paid) = table_of(cap, false, Quota::per_day(100));
        let trial = table.scopes().get_or_add("trial", Quota::per_day(20));
        let flood = |from: u64| {
            (from..from + 10_000).for_each(|key| _ = table.decide(&trial.meter(), digest(&trial, key), cost, now));
        };
        if is_first {
            flood(0);
        }
        for key in 0..500 {
            assert!(table.decide(&paid.meter(), digest(&paid, key), 10, now).allowed);
        }
        flood(10_000);
        assert_eq!(table.keys_in(paid.index()), 500, "cost {cost}, flood first: {is_first}");
        assert_eq!(table.keys_in(trial.index()) + 500, table.stats().keys);
        assert!((0..500).all(|key| table.peek(&paid.meter(), digest(&paid, key), 1, now).remaining == 90));
        if cost == 20 && is_first {
            let passed = (0..1_000).filter(|key| table.decide(&trial.meter(), digest(&trial, *key), 1, now).allowed);
            assert_eq!(passed.count(), 0, "a spent key that had to move got its permits back");
        }
    }
}

#[test]
fn flood_in_a_shadow_scope_makes_no_enforced_scope_forget() {
    let cap = 1 << 12;
    let now = Timestamp::from_millis(1_000);
    let (table, paid) = table_of(cap, false, Quota::per_day(100));
    let trial = table.scopes().get_or_add("trial", Quota::per_day(20));
    trial.controls().set_shadow(true);
    for key in 0..4_000 {
        assert!(table.decide(&paid.meter(), digest(&paid, key), 90, now).allowed);
    }
    (0..10_000).for_each(|key| _ = table.decide(&trial.meter(), digest(&trial, key), 1, now));
    assert_eq!(table.keys_in(paid.index()), 4_000);
}

#[test]
fn enforced_keys_evict_a_shadow_scope_first() {
    let now = Timestamp::from_millis(1_000);
    let (table, paid) = table_of(1 << 12, false, Quota::per_day(100));
    let trial = table.scopes().get_or_add("trial", Quota::per_day(20));
    trial.controls().set_shadow(true);
    let spend =
        |keys: std::ops::Range<_>| keys.for_each(|key| _ = table.decide(&paid.meter(), digest(&paid, key), 1, now));
    spend(0..2_400);
    (0..5_000).for_each(|key| _ = table.decide(&trial.meter(), digest(&trial, key), 15, now));
    spend(2_400..2_700);
    assert_eq!(table.keys_in(paid.index()), 2_700);
}

#[test]
fn key_of_a_third_scope_evicts_the_flood_and_no_small_scope() {
    let now = Timestamp::from_millis(1_000);
    let (table, paid) = table_of(1 << 12, false, Quota::per_day(100));
    let [flood, third] = ["flood", "third"].map(|name| table.scopes().get_or_add(name, Quota::per_day(20)));
    // The paid keys are the least used ones.
    for (spec, keys) in [(&paid, 500), (&flood, 10_000), (&third, 200)] {
        (0..keys).for_each(|key| _ = table.decide(&spec.meter(), digest(spec, key), 1, now));
    }
    assert_eq!([table.keys_in(paid.index()), table.keys_in(third.index())], [500, 200]);
}
