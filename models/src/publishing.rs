//! Loom models for publishing. They check that each admitted permit is collected exactly once, and that urgent updates
//! wake the gossip task.

use super::*;

/// Checks that each permit is collected exactly once while writer threads keep adding permits to the same bucket.
fn collect_by_marks(writers: usize, permits_each: u64) {
    let shared = Arc::new((Group::default(), Marks::new(1)));
    add(&shared.0, 0);
    let write = move |(group, marks): &(Group, Marks)| {
        for _ in 0..permits_each {
            group.lock();
            let seat = find_in(group, 0).expect("the key has a bucket");
            if seat.add_unpublished(1, seat.tat(), &meter(), NOW).dirty {
                marks.set(0);
            }
            group.unlock();
        }
    };
    let writers: Vec<_> = (0..writers).map(|_| spawn(&shared, write)).collect();
    let (group, marks) = &*shared;
    let collect = || {
        if marks.take(0) == 0 {
            return 0;
        }
        group.lock();
        let taken = find_in(group, 0)
            .expect("the key has a bucket")
            .take_unpublished(&crate::table::tiers::Tiers::default(), NOW);
        group.unlock();
        taken.map_or(0, |unpublished| unpublished.permits)
    };
    let mut collected = collect() + collect();
    let expected = writers.len() as u64 * permits_each;
    for writer in writers {
        writer.join().unwrap();
    }
    collected += collect();
    assert_eq!(collected, expected);
}

pub(super) fn marks_lose_no_permit() {
    collect_by_marks(1, 2);
}

pub(super) fn marks_lose_no_permit_of_two_writers() {
    collect_by_marks(2, 1);
}

/// Asserts that all unpublished permits have their dirty and urgent marks. Call only after joining the other threads.
pub(super) fn check_marks(table: &Table) {
    for home in 0..table.index.len() {
        let is_marked = |marks: &Marks| marks.peek(home / Marks::PER_WORD) >> (home % Marks::PER_WORD) & 1 == 1;
        for seat in table.index.lock_home(home).seats().filter(|seat| seat.unpublished() != 0) {
            assert!(is_marked(&table.dirty), "a group has unpublished permits but is not marked dirty");
            if seat.is_urgent() {
                assert!(is_marked(&table.urgent), "a bucket is marked urgent but its group is not");
                assert!(table.is_urgent(), "a bucket is marked urgent but `any_urgent` is not set");
            }
        }
    }
}

pub(super) fn drain_loses_no_permit() {
    let table = table(1);
    let writer = spawn(&table, |table| {
        admit(table, &meter(), 0);
        admit(table, &meter(), 0);
    });
    let mut drained = Vec::new();
    table.drain_dirty_from(0, usize::MAX, NOW, &mut drained);
    table.drain_dirty_from(0, usize::MAX, NOW, &mut drained);
    writer.join().unwrap();
    check_marks(&table);
    table.drain_dirty_from(0, usize::MAX, NOW, &mut drained);
    assert_eq!(permits(&drained), 2);
}

pub(super) fn urgent_marks_raise_the_flag() {
    let table = table(1);
    let wakes = Arc::new(Count::new(0));
    let counter = Arc::clone(&wakes);
    table.on_urgent(move || {
        counter.fetch_add(1, Relaxed);
    });
    // The writers mark different groups, but their bits share one atomic word.
    let writers = [0, 1].map(|group| {
        spawn(&table, move |table| {
            table.urgent.set(group);
            table.raise_urgent();
        })
    });
    let (mut marked, mut drains) = (0, 0);
    if table.any_urgent.swap(false, Ordering::AcqRel) {
        (marked, drains) = (table.urgent.take(0), 1);
        assert!(marked != 0, "`any_urgent` became visible before any group was marked");
    }
    for writer in writers {
        writer.join().unwrap();
    }
    if table.any_urgent.swap(false, Ordering::AcqRel) {
        marked |= table.urgent.take(0);
        drains += 1;
    }
    assert_eq!(marked, 0b11, "a group is still marked urgent but `any_urgent` is not set");
    assert_eq!(wakes.load(Relaxed), drains);
}

/// Drains the remaining urgent permits and returns the total, including earlier drains. Call only after joining the
/// other threads.
pub(super) fn drain_rest(table: &Table, mut drained: Vec<Unpublished>) -> u64 {
    check_marks(table);
    table.drain_urgent(NOW, &mut drained);
    permits(&drained)
}

fn drain_urgent_permits(drains: usize) {
    let table = table(1);
    let writer = spawn(&table, |table| {
        admit(table, &urgent_meter(), 0);
        admit(table, &urgent_meter(), 0);
    });
    let mut drained = Vec::new();
    for _ in 0..drains {
        table.drain_urgent(NOW, &mut drained);
    }
    writer.join().unwrap();
    assert_eq!(drain_rest(&table, drained), 2);
}

pub(super) fn urgent_permits_are_drained() {
    drain_urgent_permits(2);
}

pub(super) fn urgent_permits_are_drained_once() {
    drain_urgent_permits(1);
}

pub(super) fn urgent_permits_of_two_writers_are_drained() {
    let table = table(1);
    admit(&table, &meter(), 0);
    let write = |table: &Table| admit(table, &urgent_meter(), 0);
    let writers = [spawn(&table, write), spawn(&table, write)];
    let mut drained = Vec::new();
    table.drain_urgent(NOW, &mut drained);
    for writer in writers {
        writer.join().unwrap();
    }
    assert_eq!(drain_rest(&table, drained), 3);
}

pub(super) fn key_stays_urgent_while_it_has_unpublished_permits() {
    let table = table(1);
    let writer = spawn(&table, |table| admit(table, &urgent_meter(), 0));
    let mut drained = Vec::new();
    table.drain_dirty(NOW, &mut drained);
    writer.join().unwrap();
    assert_eq!(drain_rest(&table, drained), 1);
}

pub(super) fn key_that_a_partial_drain_misses_stays_urgent() {
    let table = table(1);
    let writer = spawn(&table, |table| {
        admit(table, &urgent_meter(), 0);
        admit(table, &urgent_meter(), 0);
    });
    let mut drained = Vec::new();
    table.drain_dirty_from(0, usize::MAX, NOW, &mut drained);
    table.drain_urgent(NOW, &mut drained);
    writer.join().unwrap();
    assert_eq!(drain_rest(&table, drained), 2);
}

pub(super) fn key_becomes_urgent_again_after_a_refund() {
    let table = table(1);
    let writer = spawn(&table, |table| {
        admit(table, &urgent_meter(), 0);
        let _state = table.refund(&urgent_meter(), d(0), 1, NOW);
        admit(table, &urgent_meter(), 0);
    });
    let mut drained = Vec::new();
    table.drain_urgent(NOW, &mut drained);
    writer.join().unwrap();
    assert_eq!(drain_rest(&table, drained), 1);
}

/// Checks that a recall collects the permit of a concurrent request, unless that request has to ask the owner.
pub(super) fn recall_misses_no_admission_in_a_share() {
    let table = table(1);
    table.set_shares(2, 0, Duration::from_secs(1));
    // This allocates the rations; see `sync::OnceLock`.
    table.close_share(d(0), NOW);
    let caller = spawn(&table, |table| table.admit_in_share(&meter(), d(0), 1, NOW).is_some());
    table.close_share(d(0), LATER);
    let recalled = table.take_unpublished(&meter(), d(0), NOW).map_or(0, |unpublished| unpublished.permits);
    assert_eq!(recalled, u64::from(caller.join().unwrap()));
}
