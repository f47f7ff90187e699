//! Counts add up after partitions, pauses and crashes.

use peerlimit_testkit::sim::network::Cut;
use rand::RngExt;

use super::*;

/// Separates node 0 from the others while `during` runs, and for `time` afterwards. Then waits for the cluster to heal.
pub(super) fn partition(service: &mut Service, time: Duration, during: impl FnOnce(&mut Service)) {
    service.cluster.cuts.push(Cut::between(0, u64::MAX, [0], 1..ADDRESSES));
    during(service);
    service.run(time);
    service.cluster.cuts.clear();
    service.cluster.seeds = service.cluster.running_nodes();
    service.run(secs(20));
}

fn both_sides_spend(service: &mut Service) {
    service.spend(0, 0..500, 30);
    service.spend(1, 0..500, 30);
}

#[test]
fn sides_add_up_although_the_log_is_full_of_older_cells() {
    play("sides_add_up_although_the_log_is_full_of_older_cells", |seed| {
        let mut service = Service::new(seed, 3, DAILY, small_log);
        (0..3).for_each(|node| service.spend(node, 1_000..3_400, 1));
        service.run(secs(3));
        partition(&mut service, millis(1_500), both_sides_spend);
        service.check();
        assert_eq!(service.partial_merges(), 0);
    });
}

#[test]
fn sides_add_up_after_a_partition_that_outlasts_key_ttl() {
    play("sides_add_up_after_a_partition_that_outlasts_key_ttl", |seed| {
        let mut service = Service::new(seed, 3, DAILY, |config| config.key_ttl = secs(5));
        partition(&mut service, secs(30), |service| {
            both_sides_spend(service);
            service.run(secs(30));
            service.spend(0, 0..500, 5);
        });
        service.check();
    });
}

#[test]
fn overflowing_partition_keeps_the_higher_count_and_is_reported() {
    play("overflowing_partition_keeps_the_higher_count_and_is_reported", |seed| {
        let mut service = Service::new(seed, 3, DAILY, small_log);
        partition(&mut service, secs(2), |service| {
            service.spend(0, 0..6_000, 20);
            service.spend(1, 3_000..9_000, 30);
        });
        let lacks_a_count = |key: u64| service.cluster.remaining_in(service.nodes[0], PAID, &key.to_string()) == 70;
        assert!((3_000..6_000).any(lacks_a_count), "seed {seed}: all counts were added up");
        for key in 3_000..6_000 {
            let left = service.nodes.iter().map(|node| service.cluster.remaining_in(*node, PAID, &key.to_string()));
            let left: Vec<u64> = left.collect();
            assert!(left.iter().all(|left| [50, 70].contains(left)), "seed {seed}: key {key} has {left:?} left");
            service.used.remove(&key);
        }
        service.check();
        assert!(service.partial_merges() > 0);
    });
}

#[test]
fn paused_node_catches_up_with_more_than_the_log_holds() {
    play("paused_node_catches_up_with_more_than_the_log_holds", |seed| {
        let mut service = Service::new(seed, 3, DAILY, small_log);
        service.spend(1, 0..6_000, 50);
        service.run(secs(3));
        service.cluster.freeze(0);
        for key in 0..6_000 {
            service.refund(1, key, 45);
            service.spend(2, 10_000 + key..10_001 + key, 7);
        }
        service.run(secs(3));
        service.cluster.thaw(0);
        service.run(secs(15));
        service.check();
    });
}

#[test]
fn ten_nodes_that_share_every_key_need_no_cell_for_each() {
    let mut service = Service::new(1, 10, DAILY, |config| config.limits.max_cells = 20_000);
    service.cluster.link.loss = 0.01;
    for from in (0..8_000).step_by(100) {
        (0..10).for_each(|node| service.spend(node, from..from + 100, 1));
        service.run(millis(150));
    }
    service.run(secs(5));
    service.add_node();
    service.check();
}

#[test]
fn counts_after_a_cut_with_a_full_log_are_right_or_reported() {
    for during in [100, 400, 800, 1_600] {
        play("counts_after_a_cut_with_a_full_log_are_right_or_reported", |seed| {
            let mut service = Service::new(seed, 3, DAILY, |config| config.limits = EngineConfig::limits_in(1 << 20));
            let serve = |service: &mut Service, requests| {
                for request in 0..requests {
                    let key = service.cluster.rng.random_range(0..3_000);
                    service.request(request % 3, key, 1);
                    service.run(Duration::from_micros(250));
                }
            };
            serve(&mut service, 9_000);
            service.cluster.cuts.push(Cut::between(0, u64::MAX, [2], [0, 1]));
            serve(&mut service, during);
            service.cluster.cuts.clear();
            serve(&mut service, 6_000);
            service.run(secs(12));
            if service.partial_merges() == 0 {
                service.check();
            }
        });
    }
}

#[test]
fn idle_cells_stay_for_a_paused_node_even_if_their_bucket_is_full() {
    play("idle_cells_stay_for_a_paused_node_even_if_their_bucket_is_full", |seed| {
        let mut service = Service::new(seed, 3, DAILY, |config| config.key_ttl = secs(5));
        service.cluster.freeze(0);
        for key in 0..40 {
            service.spend(1, key..key + 1, 20);
            service.run(millis(300));
            service.refund(1, key, 20 - key % 2);
        }
        service.run(secs(10));
        assert_eq!(service.cluster.engine(1).stats().cells, 80);
        service.cluster.thaw(0);
        service.run(secs(15));
        service.check();
    });
}

#[test]
fn node_that_starts_while_cut_off_adds_its_counts_later() {
    play("node_that_starts_while_cut_off_adds_its_counts_later", |seed| {
        let mut service = Service::new(seed, 2, DAILY, |_| {});
        service.spend(0, 0..100, 30);
        service.cluster.cuts.push(Cut::between(0, u64::MAX, [0, 1], 2..ADDRESSES));
        let lone = service.add_node();
        service.spend(lone, 0..100, 20);
        // The cluster never meets the run that has admitted these permits.
        service.add_node();
        service.run(secs(2));
        service.cluster.leave(lone);
        service.nodes.retain(|node| *node != lone);
        service.run(secs(3));
        service.cluster.cuts.clear();
        service.run(secs(30));
        service.check();
        assert_eq!(service.partial_merges(), 0, "seed {seed}");
    });
}

#[test]
fn node_that_joins_during_a_partition_keeps_cells_for_the_other_side() {
    // The newcomer joins before or after the others have declared node 0 down.
    for delay in [secs(1), secs(12)] {
        play("node_that_joins_during_a_partition_keeps_cells_for_the_other_side", |seed| {
            let mut service = Service::new(seed, 3, DAILY, |_| {});
            service.spend(0, 0..50, 70);
            service.run(secs(1));
            partition(&mut service, secs(1), |service| {
                service.run(delay);
                let newcomer = service.add_node();
                service.run(secs(10));
                // The gap lets the newcomer restart its cell of refunds, if it believes that all members have it.
                for _ in 0..2 {
                    (0..50).for_each(|key| service.refund(newcomer, key, 25));
                    service.run(secs(6));
                }
            });
            service.check();
        });
    }
}

#[test]
fn refunds_hold_after_a_cut_in_one_direction() {
    play("refunds_hold_after_a_cut_in_one_direction", |seed| {
        let mut service = Service::new(seed, 2, DAILY, |config| config.key_ttl = secs(5));
        service.spend(0, 0..50, 70);
        service.run(secs(1));
        service.cluster.cuts.push(Cut { one_way: true, ..Cut::between(0, u64::MAX, [1], [0]) });
        // The first refund has just expired when the second one is published.
        (0..50).for_each(|key| service.refund(1, key, 25));
        service.run(millis(5_200));
        (0..50).for_each(|key| service.refund(1, key, 25));
        service.run(millis(500));
        service.cluster.cuts.clear();
        service.run(secs(20));
        service.check();
    });
}
