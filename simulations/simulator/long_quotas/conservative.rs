//! Under `Conservative`, counts are right again once no member is missing.

use peerlimit::{PartitionPolicy, Window};

use super::{partitions::partition, *};

const MONTHLY: Quota = Quota::per_calendar(100_000, Window::Month);

fn conservative(config: &mut EngineConfig) {
    config.on_partition = PartitionPolicy::Conservative;
}

#[test]
fn reduced_share_leaves_no_surcharge_after_a_crash() {
    play("reduced_share_leaves_no_surcharge_after_a_crash", |seed| {
        let mut service = Service::new(seed, 3, DAILY, conservative);
        service.cluster.crash(2);
        service.run(secs(12));
        service.spend(0, 0..500, 60);
        service.run(secs(1));
        assert_eq!(service.cluster.remaining_in(1, PAID, "0"), 6, "two of three nodes may admit 66");
        service.cluster.start(2);
        service.await_ready(2);
        service.cluster.create_scope(2, PAID, DAILY);
        service.run(secs(10));
        service.check();
    });
}

#[test]
fn refunds_under_a_reduced_share_reverse_earlier_admissions() {
    play("refunds_under_a_reduced_share_reverse_earlier_admissions", |seed| {
        let mut service = Service::new(seed, 3, DAILY, conservative);
        service.spend(0, 0..300, 60);
        service.run(secs(1));
        partition(&mut service, secs(1), |service| {
            service.run(secs(15));
            (0..300).for_each(|key| service.refund(key as usize % 2, key, [30, 60, u64::MAX][key as usize % 3]));
        });
        service.run(secs(15));
        service.check();
    });
}

#[test]
fn reduced_shares_add_up_to_the_real_count() {
    play("reduced_shares_add_up_to_the_real_count", |seed| {
        let mut service = Service::new(seed, 3, DAILY, conservative);
        service.spend(2, 0..500, 10);
        service.run(secs(1));
        partition(&mut service, secs(1), |service| {
            service.run(secs(15));
            service.spend(0, 0..500, 25);
            service.spend(1, 0..500, 40);
            service.run(secs(1));
            (0..500).for_each(|key| service.refund(2, key, 15));
        });
        service.check();
    });
}

/// Requests permits under the terms of a key, which include its calendar window.
fn reserve(service: &mut Service, node: usize, key: u64, cost: u64) {
    assert!(service.cluster.decide_on(node, (PAID, None, &key.to_string()), cost).allowed);
}

fn settle(service: &mut Service, node: usize, key: u64, unused: u64) {
    let _state =
        service.cluster.on_terms(node, (PAID, None, &key.to_string()), |terms, now| terms.refund(unused, || now));
}

/// Starts node 2 again, and checks that every node has counted `used` permits for each of the `keys`.
fn check_after_restart(service: &mut Service, keys: Range<u64>, used: u64) {
    service.cluster.start(2);
    service.await_ready(2);
    service.cluster.create_scope(2, PAID, service.quota);
    service.run(secs(15));
    for (key, node) in keys.flat_map(|key| (0..3).map(move |node| (key, node))) {
        let state = service.cluster.peek_on(node, (PAID, None, &key.to_string()));
        assert_eq!(state.limit - state.remaining, used, "seed {}: key {key} on node {node}", service.seed);
    }
}

#[test]
fn settling_after_a_crash_keeps_what_was_used() {
    for quota in [MONTHLY, Quota::per_day(10).burst(10_000)] {
        play("settling_after_a_crash_keeps_what_was_used", |seed| {
            let mut service = Service::new(seed, 3, quota, conservative);
            (0..100).for_each(|key| reserve(&mut service, 0, key, 8_000));
            service.run(secs(1));
            service.cluster.crash(2);
            service.run(secs(12));
            // With its surcharge, the first part alone returns all that the bucket lacks.
            (0..100).for_each(|key| settle(&mut service, 0, key, 5_500));
            service.run(secs(1));
            (0..100).for_each(|key| settle(&mut service, 0, key, 500));
            service.run(secs(1));
            check_after_restart(&mut service, 0..100, 2_000);
        });
    }
}

#[test]
fn refunds_hold_while_the_nodes_detect_a_crash() {
    play("refunds_hold_while_the_nodes_detect_a_crash", |seed| {
        let mut service = Service::new(seed, 3, Quota::per_day(10).burst(20_000), |config| {
            conservative(config);
            // So a peer's level often arrives between a refund and its publication.
            config.pace.anti_entropy_interval = millis(150);
        });
        (0..800).for_each(|key| reserve(&mut service, 0, key, 1_000));
        service.run(secs(1));
        service.cluster.crash(2);
        for step in 0..830 {
            if step < 800 {
                reserve(&mut service, step as usize % 2, step, 1_000);
            }
            if let Some(key) = step.checked_sub(30) {
                settle(&mut service, key as usize % 2, key, 800);
            }
            service.run(millis(10));
        }
        check_after_restart(&mut service, 0..800, 1_200);
    });
}

#[test]
fn reset_under_a_reduced_share_cancels_no_later_request() {
    play("reset_under_a_reduced_share_cancels_no_later_request", |seed| {
        let mut service = Service::new(seed, 3, DAILY, conservative);
        service.cluster.crash(2);
        service.run(secs(12));
        service.spend(0, 0..100, 40);
        (0..100).for_each(|key| service.refund(0, key, u64::MAX));
        service.spend(1, 0..100, 10);
        service.run(secs(1));
        check_after_restart(&mut service, 0..100, 10);
    });
}

#[test]
fn node_that_joins_during_a_partition_takes_only_a_share() {
    play("node_that_joins_during_a_partition_takes_only_a_share", |seed| {
        let mut service = Service::new(seed, 3, DAILY, conservative);
        partition(&mut service, secs(1), |service| {
            service.run(secs(15));
            let newcomer = service.add_node();
            service.run(secs(1));
            let left = [1, newcomer].map(|node| service.cluster.remaining_in(node, PAID, "0"));
            assert_eq!(left, [75, 75], "three of four nodes may admit 75");
            service.spend(newcomer, 0..100, 30);
        });
        service.check();
    });
}
