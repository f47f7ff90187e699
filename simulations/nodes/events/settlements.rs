//! Node 0 settles 40 reservations of 500 permits at 120, while the owner of some of their keys joins or leaves.

use peerlimit::Op;
use peerlimit_testkit::sim::play_seeds;

use super::{
    engines::Engines,
    service::{Case, KEYS, Kind, Service as _, millis},
};

const NEWCOMER: usize = 2;

fn settle(service: &mut Engines) {
    KEYS[..40].iter().for_each(|key| service.call(0, key, Op::Refund, 380));
}

/// Asserts that each customer pays exactly the cost. `event` must settle the reservations.
fn play(name: &str, event: fn(&mut Engines)) {
    play_seeds(name, 10, |seed, _| {
        for (kind, timeout) in
            [(Kind::Exact, 50), (Kind::Exact, 500), (Kind::MostlyLocal, 500), (Kind::FailClosed, 500)]
        {
            let case = Case { nodes: 2, timeout: millis(timeout), ..Case::of(kind) };
            let mut service = Engines::start(case, seed, "1000000 per calendar month");
            KEYS[..40].iter().for_each(|key| service.request(&[0], key, 500));
            service.cluster.run_for(millis(2_000));
            event(&mut service);
            service.cluster.run_for(millis(15_000));
            let counts: Vec<_> = KEYS[..40].iter().map(|key| service.count(key)).collect();
            assert_eq!(counts, [120; 40], "{case:?}");
        }
    });
}

/// Settles while a newcomer is a member, but stalls before it is ready.
fn settle_in_a_stalled_join(service: &mut Engines) {
    let cluster = &mut service.cluster;
    cluster.connect_delay = millis(100);
    cluster.start(NEWCOMER);
    cluster.run_for(millis(20));
    assert!(cluster.see_each_other(&[0, 1, NEWCOMER]) && !cluster.serving().contains(&NEWCOMER));
    cluster.freeze(NEWCOMER);
    settle(service);
    service.cluster.run_for(millis(1_500));
}

#[test]
fn refunds_count_once_if_their_owner_joins_and_stalls() {
    play("owner_joins_and_stalls", |service| {
        settle_in_a_stalled_join(service);
        service.cluster.thaw(NEWCOMER);
    });
}

#[test]
fn refunds_count_once_if_their_owner_joins_and_is_killed() {
    play("owner_joins_and_is_killed", |service| {
        settle_in_a_stalled_join(service);
        service.cluster.crash(NEWCOMER);
    });
}

#[test]
fn refunds_count_once_if_their_owner_stalls_as_it_leaves() {
    play("owner_stalls_as_it_leaves", |service| {
        service.cluster.leave(1);
        service.cluster.freeze(1);
        settle(service);
        service.cluster.run_for(millis(1_500));
        service.cluster.thaw(1);
    });
}

#[test]
fn refunds_count_once_if_they_cross_the_leave_of_their_owner() {
    play("cross_the_leave", |service| {
        service.cluster.leave(1);
        settle(service);
    });
}
