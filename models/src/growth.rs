//! Loom models in which one thread uses a bucket while another moves or evicts it.

use super::*;

/// Counts the buckets, and checks the result against the table's statistics and `max_keys`. Call only after joining the
/// other threads.
fn count_buckets(table: &Table) -> u64 {
    let held = (0..table.index.len()).map(|home| table.index.lock_home(home).seats().count() as u64).sum();
    assert_eq!(table.stats().keys, held);
    assert!(held <= table.max_keys);
    held
}

/// Asserts that the table holds exactly the given `(key, unpublished permits)` pairs. Call only after joining the other
/// threads.
fn check_keys(table: &Table, expected: &[(u64, i64)]) {
    assert_eq!(count_buckets(table), expected.len() as u64);
    for (key, unpublished) in expected {
        assert_eq!(find(&table.index.lock(table.place(d(*key))), *key).unpublished(), *unpublished, "key {key}");
    }
    check_marks(table);
}

pub(super) fn growth_moves_a_bucket_in_use() {
    let table = table(2);
    admit(&table, &meter(), 1);
    let other = spawn(&table, |table| admit(table, &meter(), 1));
    // Adding key 0 grows the index, which moves key 1 to a new group.
    admit(&table, &meter(), 0);
    other.join().unwrap();
    assert_eq!(table.index.len(), 2);
    check_keys(&table, &[(0, 1), (1, 2)]);
}

pub(super) fn growth_makes_room_for_two_new_keys() {
    let table = table(3);
    admit(&table, &meter(), 1);
    let other = spawn(&table, |table| admit(table, &meter(), 3));
    admit(&table, &meter(), 2);
    other.join().unwrap();
    check_keys(&table, &[(1, 1), (2, 1), (3, 1)]);
}

/// Checks that growing the index loses no concurrent update. Keys 2 and 3 move to new groups while `work` runs on
/// another thread. `work` must increment the TAT of each key once.
fn grow_during(work: fn(&Index)) {
    let index = index(3);
    insert(&index, 2);
    insert(&index, 3);
    let other = spawn(&index, work);
    index.grow_for(3, |_, _| {});
    other.join().unwrap();
    assert_eq!(index.len(), 3);
    for (key, home) in [(2, 2), (3, 1)] {
        let chain = index.lock(index.place(d(key)));
        assert_eq!((chain.number(), find(&chain, key).tat().raw()), (home, key + 1));
    }
}

pub(super) fn growth_never_hides_a_bucket() {
    grow_during(|index| {
        for key in [2, 3] {
            count(&find(&index.lock(index.place(d(key))), key));
        }
    });
}

pub(super) fn growth_never_hides_buckets_locked_together() {
    grow_during(|index| {
        let mut chains = Default::default();
        index.lock_all([d(2), d(3)].into_iter(), &mut chains);
        for (chain, key) in chains.iter().zip([2, 3]) {
            count(&find(chain, key));
        }
    });
}

pub(super) fn growth_keeps_urgent_permits() {
    let table = table(2);
    admit(&table, &urgent_meter(), 1);
    let other = spawn(&table, |table| admit(table, &urgent_meter(), 0));
    let mut drained = Vec::new();
    table.drain_urgent(NOW, &mut drained);
    other.join().unwrap();
    assert_eq!(drain_rest(&table, drained), 2);
}

pub(super) fn growth_keeps_unpublished_permits() {
    let table = table(2);
    admit(&table, &meter(), 1);
    let other = spawn(&table, |table| admit(table, &meter(), 0));
    let mut drained = Vec::new();
    table.drain_dirty_from(0, usize::MAX, NOW, &mut drained);
    other.join().unwrap();
    check_marks(&table);
    table.drain_dirty_from(0, usize::MAX, NOW, &mut drained);
    assert_eq!(permits(&drained), 2);
}

pub(super) fn overflow_group_is_reused_by_another_chain() {
    let index = index(2);
    index.grow_for(2, |_, _| {});
    // The keys 0, 2, 4 and 6 fill group 0, so key 8 is in an overflow group. The odd keys fill group 1.
    for key in [0, 2, 4, 6, 8, 1, 3, 5, 7] {
        insert(&index, key);
    }
    let other = spawn(&index, |index| index.lock_home(0).retain(|seat| seat.digest() != d(2)));
    insert(&index, 9);
    other.join().unwrap();
    for (home, keys) in [(0, &[0, 4, 6, 8][..]), (1, &[1, 3, 5, 7, 9])] {
        let chain = index.lock_home(home);
        assert_eq!(chain.seats().count(), keys.len());
        for key in keys {
            assert_eq!(find(&chain, *key).tat().raw(), *key);
        }
    }
}

/// Fills a two-key table with the `known` keys and lets their buckets refill, so that they can be evicted. Then two
/// threads each insert one of the `new` keys concurrently.
fn add_at_the_cap(known: [u64; 2], new: [u64; 2]) {
    let table = table_of(2, false);
    for key in known {
        admit(&table, &meter(), key);
    }
    assert_eq!(table.index.len(), 2);
    let other = spawn(&table, move |table| table.decide(&meter(), d(new[0]), 1, LATER).allowed);
    assert!(table.decide(&meter(), d(new[1]), 1, LATER).allowed);
    assert!(other.join().unwrap());
    count_buckets(&table);
}

pub(super) fn keys_are_counted_at_the_cap() {
    add_at_the_cap([0, 1], [3, 2]);
}

pub(super) fn keys_are_counted_when_another_group_makes_room() {
    add_at_the_cap([0, 2], [4, 1]);
}

pub(super) fn sweep_spares_a_bucket_in_use() {
    let table = table(1);
    admit(&table, &meter(), 0);
    table.drain_dirty_from(0, usize::MAX, NOW, &mut Vec::new());
    let other = spawn(&table, |table| table.decide(&meter(), d(0), 1, LATER).allowed);
    table.sweep(SweepPosition::default(), 64, Duration::from_secs(1), LATER);
    assert!(other.join().unwrap());
    check_keys(&table, &[(0, 1)]);
}

/// Two threads race for the single permit of a key that does not fit into the table. Exactly one must succeed.
pub(super) fn key_without_a_bucket_keeps_its_quota() {
    let table = table(1);
    let spec = table.scopes().get_or_add("model", Quota::per_day(1));
    // Create the shared buckets before the other thread starts, because loom does not see that a `OnceLock`
    // synchronizes threads.
    spec.shared_buckets(None).get_or_init(|| SharedBuckets::new(1, 0));
    table.sketches.store(1, std::sync::atomic::Ordering::Relaxed);
    admit(&table, &spec.meter(), 0);
    let decide = move |table: &Table| table.decide(&spec.meter(), d(1), 1, NOW).allowed;
    let other = spawn(&table, decide.clone());
    assert!(decide(&table) != other.join().unwrap());
    let mut drained = Vec::new();
    table.drain_dirty(NOW, &mut drained);
    assert_eq!(permits(&drained), 2);
}
