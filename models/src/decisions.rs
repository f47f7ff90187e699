//! Loom models for concurrent decisions, locking and quota changes.

use super::*;

pub(super) fn lock_keeps_all_updates() {
    let group = Arc::new(Group::default());
    add(&group, 5);
    let work = |group: &Group| {
        for _ in 0..2 {
            group.lock();
            let seat = find_in(group, 5).expect("the key has a bucket");
            assert_eq!(
                seat.tat().raw().cast_signed(),
                seat.unpublished(),
                "saw a partial update while holding the lock"
            );
            count(&seat);
            seat.add_unpublished(1, seat.tat(), &meter(), NOW);
            group.unlock();
        }
    };
    let other = spawn(&group, work);
    work(&group);
    other.join().unwrap();
    group.lock();
    assert_eq!(find_in(&group, 5).expect("the key has a bucket").tat().raw(), 4);
    group.unlock();
}

fn count_or_add(group: &Group) {
    group.lock();
    count(&find_in(group, 5).unwrap_or_else(|| add(group, 5)));
    group.unlock();
}

pub(super) fn lock_works_for_three_threads() {
    let group = Arc::new(Group::default());
    let others = [spawn(&group, count_or_add), spawn(&group, count_or_add)];
    count_or_add(&group);
    for other in others {
        other.join().unwrap();
    }
    group.lock();
    assert_eq!(group.seats().map(|seat| seat.tat().raw()).collect::<Vec<_>>(), [3]);
    group.unlock();
}

pub(super) fn lock_works_for_two_threads() {
    let group = Arc::new(Group::default());
    let other = spawn(&group, count_or_add);
    count_or_add(&group);
    other.join().unwrap();
    group.lock();
    assert_eq!(group.seats().map(|seat| seat.tat().raw()).collect::<Vec<_>>(), [2]);
    group.unlock();
}

pub(super) fn decisions_share_one_quota() {
    let table = table(1);
    let decide = |table: &Table| table.decide(&single_permit_meter(), d(0), 1, NOW).allowed;
    let other = spawn(&table, decide);
    assert!(decide(&table) != other.join().unwrap());
}

pub(super) fn quota_change_keeps_missing_permits() {
    let table = table(1);
    let spec = table.scopes().get_or_add("model", Quota::per_second(10));
    let shared = Arc::clone(&spec);
    let other = spawn(&table, move |table| admit(table, &shared.meter(), 0));
    table.set_quota(&spec, Quota::per_second(5), || NOW);
    other.join().unwrap();
    // The other thread may have raced with the quota change and created its bucket with the old quota. `Table::missing`
    // converts the bucket as a side effect.
    let _missing = table.missing(&spec.meter(), d(0), NOW);
    let chain = table.index.lock(table.place(d(0)));
    let seat = find(&chain, 0);
    assert_eq!(seat.quota_id(), spec.meter().quota_id);
    assert_eq!(seat.tat().until_full(NOW), Duration::from_millis(200), "exactly one permit should be missing");
}

pub(super) fn decision_on_two_keys_is_atomic() {
    let table = table(2);
    table.index.grow_for(2, |_, _| {});
    let meter = single_permit_meter();
    let other = spawn(&table, move |table| table.decide(&meter, d(1), 1, NOW).allowed);
    let requests = [0, 1].map(|key| Request { meter, digest: d(key), cost: 1 });
    let both = table.decide_each(&mut requests.to_vec(), || NOW).overall().expect("there are requests").allowed;
    assert!(both != other.join().unwrap());
    assert_eq!(table.is_full(meter.scope, d(0), NOW), !both);
    assert!(!table.is_full(meter.scope, d(1), NOW));
    check_marks(&table);
}

/// Writes to a [`SharedWords`] while another thread reads it.
fn change_words(changes: u64, reads: usize) {
    let words = |change: u64| [change, !change];
    let shared = Arc::new(SharedWords::new(words(0)));
    let reader = spawn(&shared, move |shared| {
        let mut last = 0;
        for _ in 0..reads {
            let read = shared.read();
            assert_eq!(read, words(read[0]), "torn read: the words come from different writes");
            assert!(read[0] >= last, "a read returned an older value than the previous read");
            last = read[0];
        }
    });
    for change in 1..=changes {
        shared.write(words(change));
    }
    reader.join().unwrap();
    assert_eq!(shared.read(), words(changes));
}

pub(super) fn shared_words_are_read_whole() {
    change_words(3, 1);
}

pub(super) fn shared_words_never_go_back() {
    change_words(2, 2);
}
