//! Refunds are as urgent and as reliable as admissions.

use std::sync::Mutex;

use peerlimit::{Window, gossip::wire::Tag};
use peerlimit_testkit::sim::{network::Cut, play_some_or_all};
use rand::RngExt;

use super::{partitions::partition, *};

/// Lets each of 2,000 users reserve `estimate` permits twice, and use five of them each time.
fn reserve_twice(service: &mut Service, estimate: u64) {
    for _ in 0..2 {
        service.spend(0, 0..2_000, estimate);
        service.run(millis(400));
        (0..2_000).for_each(|key| service.refund(0, key, estimate - 5));
        service.run(millis(700));
    }
}

#[test]
fn sequential_client_with_large_reservations_is_never_refused() {
    play("sequential_client_with_large_reservations_is_never_refused", |seed| {
        let mut service = Service::new(seed, 3, Quota::per_day(1_000), |_| {});
        for node in (0..3).cycle().take(60) {
            service.spend(node, 0..1, 400);
            service.run(millis(30));
            service.refund(node, 0, 399);
        }
        service.run(secs(1));
        service.check();
    });
}

#[test]
fn reservations_during_a_partition_cost_only_what_was_used() {
    play("reservations_during_a_partition_cost_only_what_was_used", |seed| {
        let mut service = Service::new(seed, 3, DAILY, |_| {});
        partition(&mut service, Duration::ZERO, |service| reserve_twice(service, 50));
        service.check();
    });
}

#[test]
fn reservations_with_packet_loss_cost_only_what_was_used() {
    for loss in [0.05, 0.3] {
        play("reservations_with_packet_loss_cost_only_what_was_used", |seed| {
            let mut service = Service::new(seed, 3, DAILY, |_| {});
            service.cluster.link.loss = loss;
            reserve_twice(&mut service, 15);
            service.cluster.link.loss = 0.0;
            service.run(secs(15));
            service.check();
        });
    }
}

#[test]
fn refund_that_overtakes_its_admission_cancels_it() {
    play("refund_that_overtakes_its_admission_cancels_it", |seed| {
        let mut service = Service::new(seed, 3, DAILY, |_| {});
        // Node 2 receives the refund from node 1, but the admission from node 0 only later.
        service.cluster.cuts.push(Cut::between(0, u64::MAX, [0], [2]));
        service.spend(0, 0..100, 60);
        service.run(millis(20));
        (0..100).for_each(|key| service.refund(1, key, 50));
        service.run(millis(20));
        service.cluster.cuts.clear();
        service.run(secs(10));
        service.check();
    });
}

#[test]
fn refund_on_a_node_that_lacks_the_admission_cancels_it() {
    play("refund_on_a_node_that_lacks_the_admission_cancels_it", |seed| {
        let mut service = Service::new(seed, 3, DAILY, |_| {});
        // These admissions are not urgent, so node 1 receives them only after its refund.
        for key in 0..100 {
            service.spend(0, key..key + 1, 10);
            service.run(millis(5));
            service.refund(1, key, 7);
        }
        // A refund gives no credit for later requests.
        (100..200).for_each(|key| service.refund(1, key, 7));
        service.run(millis(300));
        service.spend(0, 100..200, 10);
        service.run(secs(5));
        service.check();
    });
}

#[test]
fn reset_on_every_node_gives_no_credit_for_later_requests() {
    play("reset_on_every_node_gives_no_credit_for_later_requests", |seed| {
        let mut service = Service::new(seed, 3, DAILY, |_| {});
        service.spend(0, 0..100, 100);
        service.run(secs(1));
        (0..3).for_each(|node| (0..100).for_each(|key| service.refund(node, key, u64::MAX)));
        service.run(millis(300));
        service.spend(0, 0..100, 70);
        service.run(millis(300));
        service.check();
        service.deploy(|_, _| {});
        service.check();
    });
}

#[test]
fn eighty_thousand_resets_reach_every_node() {
    let mut service = Service::new(1, 3, DAILY, |config| config.limits = EngineConfig::limits_in(64 << 20));
    service.spend(0, 0..80_000, 100);
    service.run(secs(3));
    (0..80_000).for_each(|key| service.refund(0, key, u64::MAX));
    service.run(secs(2));
    service.check();
}

#[test]
fn two_resets_cancel_no_later_admission_on_a_paused_node() {
    play("two_resets_cancel_no_later_admission_on_a_paused_node", |seed| {
        let mut service = Service::new(seed, 3, DAILY, |_| {});
        service.spend(0, 0..200, 80);
        service.run(secs(2));
        service.cluster.freeze(2);
        for node in 0..2 {
            (0..200).for_each(|key| service.refund(node, key, u64::MAX));
        }
        service.run(millis(1_200));
        service.spend(1, 0..200, 60);
        service.run(millis(600));
        service.cluster.thaw(2);
        service.run(secs(10));
        service.check();
    });
}

#[test]
fn charges_above_the_burst_can_be_reversed_at_once() {
    play("charges_above_the_burst_can_be_reversed_at_once", |seed| {
        let mut service = Service::new(seed, 3, DAILY, |_| {});
        for (key, charged, refunder, refunded) in [(0, 1_000, 0, u64::MAX), (1, 150, 1, 120)] {
            service.cluster.charge_in(0, PAID, &key.to_string(), charged);
            service.used.insert(key, charged);
            service.refund(refunder, key, refunded);
        }
        service.run(secs(5));
        service.check();
    });
}

#[test]
fn two_nodes_refund_an_admission_that_they_have_not_received_yet() {
    play("two_nodes_refund_an_admission_that_they_have_not_received_yet", |seed| {
        let mut service = Service::new(seed, 3, DAILY, |_| {});
        service.spend(0, 0..200, 5);
        service.run(secs(2));
        for key in 0..200 {
            assert!(service.request(0, key, 10));
            (1..3).for_each(|node| service.refund(node, key, 5));
            service.run(millis(5));
        }
        service.run(secs(8));
        service.check();
    });
}

#[test]
fn missed_reservations_beyond_the_debt_limit_cost_what_was_used() {
    play("missed_reservations_beyond_the_debt_limit_cost_what_was_used", |seed| {
        let mut service = Service::new(seed, 2, DAILY, |config| config.pace.anti_entropy_interval = secs(30));
        for round in 0..10 {
            // Node 1 gets only the last reservation. Its deltas reveal the others, before anti-entropy does.
            service.cluster.lost_tag = (round < 9).then_some(Tag::Deltas);
            service.spend(0, 0..20, 50);
            service.run(millis(20));
            (0..20).for_each(|key| service.refund(0, key, 45));
            service.run(millis(if round == 8 { 300 } else { 20 }));
        }
        service.check();
        service.run(secs(60));
        service.check();
    });
}

#[test]
fn refund_waits_for_its_admission_throughout_a_partition() {
    play("refund_waits_for_its_admission_throughout_a_partition", |seed| {
        let mut service = Service::new(seed, 3, DAILY, |config| config.key_ttl = secs(5));
        partition(&mut service, secs(15), |service| {
            // Node 0 has declared all peers down by then.
            service.run(secs(15));
            service.spend(1, 0..100, 30);
            (0..100).for_each(|key| service.refund(0, key, 20));
            service.run(secs(3));
            // These later permits share a cell with the earlier ones.
            service.spend(1, 0..100, 5);
        });
        service.check();
    });
}

#[test]
fn refunds_without_admissions_cancel_at_most_one_burst() {
    play("refunds_without_admissions_cancel_at_most_one_burst", |seed| {
        let mut service = Service::new(seed, 3, DAILY, |_| {});
        (0..50).for_each(|_| service.refund(0, 0, 100));
        for _ in 0..1_000 {
            service.request(1, 0, 10);
            service.run(millis(1));
        }
        assert!(service.used[&0] <= 200, "seed {seed}: {} permits have passed", service.used[&0]);
    });
}

#[test]
fn refunds_that_cross_within_one_flush_cancel_both_admissions() {
    play("refunds_that_cross_within_one_flush_cancel_both_admissions", |seed| {
        // With the higher cost, an admission is urgent.
        for (first, second) in [(10, 10), (10, 30), (30, 10), (10, 600)] {
            let mut service = Service::new(seed, 3, Quota::per_day(10).burst(1_000), |_| {});
            for key in 0..50 {
                for (admitting, refunding, cost) in [(0, 1, first), (1, 0, second)] {
                    assert!(service.request(admitting, key, cost));
                    service.run(millis(3));
                    service.refund(refunding, key, cost);
                    service.run(millis(3));
                }
            }
            service.check_sums();
        }
    });
}

#[test]
fn refund_cancels_no_later_request_that_cannot_have_crossed_it() {
    for (nodes, gap) in [(1, Duration::ZERO), (3, millis(300))] {
        let mut service = Service::new(0, nodes, DAILY, |_| {});
        for key in 0..10 {
            service.refund(0, key, 7);
            service.run(gap);
            assert!(service.request(0, key, 10));
            service.run(millis(30));
        }
        service.check_sums();
    }
}

/// Each of 1,000 keys gets ten charges of 500 within a second. A random node refunds 480 of each after 50 ms.
/// On average, at most three keys may be wrong.
#[test]
fn refunds_on_random_nodes_are_rarely_lost() {
    let wrong_keys = Mutex::new(Vec::new());
    play_some_or_all("refunds_on_random_nodes", [20, 40], |seed, _| {
        let mut cluster = Service::new(seed, 3, Quota::per_calendar(1_000_000, Window::Month), |_| {}).cluster;
        let keys: Vec<String> = (0..1_000).map(|key| key.to_string()).collect();
        let mut calls = Vec::new();
        for (number, key) in (0..10).flat_map(|_| (0..).zip(&keys)) {
            let at = cluster.now + millis(number * 5 + cluster.rng.random_range(0..1_000));
            calls.extend([(at, key, false), (at + millis(50), key, true)]);
        }
        calls.sort_unstable();
        for (at, key, is_refund) in calls {
            cluster.run_until(at);
            let (node, target) = (cluster.rng.random_range(0..3), (PAID, None, key.as_str()));
            if is_refund {
                cluster.on_terms(node, target, |terms, now| _ = terms.refund(480, || now));
            } else {
                assert!(cluster.decide_on(node, target, 500).allowed);
            }
        }
        cluster.run_for(secs(10));
        let counts = keys.iter().map(|key| (key, [0, 1, 2].map(|node| cluster.level_of(node, PAID, key).1.permits())));
        let wrong: Vec<_> = counts.filter(|(_, counts)| *counts != [200; 3]).collect();
        println!("seed {seed}: {} keys are wrong: {wrong:?}", wrong.len());
        wrong_keys.lock().expect("not poisoned").push(wrong.len());
    });
    let wrong_keys = wrong_keys.into_inner().expect("not poisoned");
    assert!(wrong_keys.iter().sum::<usize>() <= 3 * wrong_keys.len(), "{wrong_keys:?} of 1,000 keys are wrong");
}

#[test]
fn refund_that_a_delta_without_a_baseline_hides_counts_once() {
    play("refund_that_a_delta_without_a_baseline_hides_counts_once", |seed| {
        let mut service = Service::new(seed, 1, DAILY, |config| config.pace.anti_entropy_interval = secs(30));
        service.cluster.tune = Box::new(|config| {
            config.pace.anti_entropy_interval = secs(30);
            small_log(config);
        });
        service.add_node();
        service.run(secs(6));
        service.spend(0, 0..20, 50);
        service.run(millis(300));
        (0..20).for_each(|key| service.refund(0, key, 1));
        service.run(millis(300));
        // Other keys push the cells of these refunds out of the small log of node 1.
        service.spend(0, 100..2_200, 1);
        service.run(millis(300));
        service.cluster.lost_tag = Some(Tag::Deltas);
        (0..20).for_each(|key| service.refund(0, key, 5));
        service.run(millis(500));
        service.cluster.lost_tag = None;
        // These deltas raise the cells from 6 to 9. Node 1 cannot tell how many of the 6 it has applied.
        (0..20).for_each(|key| service.refund(0, key, 3));
        service.run(secs(120));
        service.check();
    });
}
