//! Restarts, scaling and rolling deploys.

use std::time::Duration;

use peerlimit::Quota;
use peerlimit_testkit::sim::{
    network::Link,
    play, play_long,
    scenario::{Load, Scenario, Spread, Step},
};

use crate::simulator::promises::{BELOW, membership_is_complete, no_wrong_refusals};

#[test]
fn three_hundred_restarts_leave_no_stale_runs_or_cells() {
    let mut scenario = Scenario {
        tune: |config| {
            config.key_ttl = Duration::from_secs(30);
        },
        check: |outcome| {
            no_wrong_refusals(outcome);
            membership_is_complete(outcome);
            for node in 0..5 {
                let stats = outcome.cluster.engine(node).stats();
                assert!(
                    stats.runs <= 5 + peerlimit::gossip::EngineConfig::KEPT_RUNS as u64,
                    "seed {}: node {node} remembers {} runs",
                    outcome.seed,
                    stats.runs
                );
                assert!(stats.cells <= 5, "seed {}: node {node} holds {} cells", outcome.seed, stats.cells);
            }
        },
        ..Scenario::new("three_hundred_restarts_leave_no_stale_runs_or_cells", 5, 420)
    }
    .load(Load::even("key", BELOW, 2, 320));
    for restart in 0..300 {
        // One restart per second, each node in turn.
        let (at, node) = (10.0 + f64::from(restart), restart as usize % 5);
        scenario = scenario.at(at, Step::Crash(node)).at(at + 0.2, Step::Start(node));
    }
    play_long(&scenario);
}

#[test]
fn nodes_restarted_in_quick_succession_find_each_other() {
    let mut scenario = Scenario {
        check: membership_is_complete,
        ..Scenario::new("nodes_restarted_in_quick_succession_find_each_other", 8, 120)
    };
    for round in 0..10 {
        for node in 0..8 {
            let at = 10.0 + 10.0 * f64::from(round) + 0.25 * node as f64;
            scenario = scenario.at(at, Step::Crash(node)).at(at + 0.1, Step::Start(node));
        }
    }
    play_long(&scenario);
}

#[test]
fn scaling_causes_no_wrong_refusals() {
    let mut scenario = Scenario {
        first: 0..3,
        check: |outcome| {
            no_wrong_refusals(outcome);
            membership_is_complete(outcome);
        },
        ..Scenario::new("scaling_causes_no_wrong_refusals", 30, 80)
    }
    .load(Load::even("key", BELOW, 2, 80));
    for node in 3..30 {
        let step = 0.2 * node as f64;
        scenario = scenario.at(10.0 + step, Step::Start(node)).at(40.0 + step, Step::Leave(node));
    }
    play_long(&scenario);
}

#[test]
fn leaving_node_publishes_its_last_permits() {
    let scenario = Scenario {
        quota: Quota::per_day(1000),
        link: Link::LAN.with_loss(0.2),
        check: |outcome| {
            let key = outcome.cluster.digest("key");
            let left = 1000 - outcome.tally().admitted;
            for node in 1..4 {
                let remaining = outcome.cluster.remaining(node, key);
                let seed = outcome.seed;
                assert!(
                    (left..=left + 2).contains(&remaining),
                    "seed {seed}: node {node} has {remaining} permits, expected {left} or up to 2 more"
                );
            }
        },
        ..Scenario::new("leaving_node_publishes_its_last_permits", 4, 20)
    }
    .load(Load::even("key", 200.0, 5, 8).spread(Spread::Node(0)))
    .at(8.0, Step::Leave(0));
    play(&scenario);
}

#[test]
fn rolling_deploy_without_traffic_does_not_refill_buckets() {
    let mut scenario = Scenario {
        quota: Quota::per_hour(10),
        first: 0..3,
        tune: |config| {
            // The TTL is deliberately shorter than the refill time: nodes must not forget a key until its bucket is
            // full.
            config.key_ttl = Duration::from_secs(60);
        },
        check: |outcome| {
            let tally = outcome.tally();
            assert_eq!((tally.offered, tally.admitted), (54, 10), "seed {}: {tally:?}", outcome.seed);
        },
        ..Scenario::new("rolling_deploy_without_traffic_does_not_refill_buckets", 6, 330)
    }
    .load(Load::exactly("key", 4, 2.0))
    .load(Load::exactly("key", 50, 320.0));
    for node in 0..3 {
        let at = 200.0 + 30.0 * node as f64;
        scenario = scenario.at(at, Step::Start(node + 3)).at(at + 10.0, Step::Leave(node));
    }
    play(&scenario);
}

#[test]
fn duplicates_and_reordering_cause_no_wrong_refusals() {
    let scenario = Scenario {
        link: Link { jitter: 1.0, delay: Duration::from_millis(10), ..Link::LAN.with_duplicates(0.5) },
        check: |outcome| {
            no_wrong_refusals(outcome);
            membership_is_complete(outcome);
        },
        ..Scenario::new("duplicates_and_reordering_cause_no_wrong_refusals", 5, 60)
    }
    .load(Load::even("key", BELOW, 2, 60));
    play(&scenario);
}
