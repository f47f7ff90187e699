//! Tests of extreme conditions: heavy packet loss, constant restarts, forged updates, and stalling processes.

use std::time::Duration;

use peerlimit_testkit::sim::{
    network::Link,
    play_long,
    scenario::{Load, Scenario, Step},
};

use crate::simulator::promises::{BELOW, membership_is_complete, no_wrong_refusals};

#[test]
fn thirty_percent_loss_causes_no_wrong_refusals() {
    let scenario = Scenario {
        link: Link::LAN.with_loss(0.3),
        check: no_wrong_refusals,
        ..Scenario::new("thirty_percent_loss_causes_no_wrong_refusals", 10, 90)
    }
    .load(Load::even("key", BELOW, 10, 90));
    play_long(&scenario);
}

#[test]
fn quota_holds_at_thirty_percent_loss() {
    let scenario = Scenario {
        link: Link::LAN.with_loss(0.3),
        check: |outcome| {
            let ratio = outcome.tally().ratio();
            assert!((0.98..=1.02).contains(&ratio), "seed {}: admitted / central = {ratio}", outcome.seed);
        },
        ..Scenario::new("quota_holds_at_thirty_percent_loss", 10, 60)
    }
    .load(Load::even("key", 1_000.0, 10, 60));
    play_long(&scenario);
}

#[test]
fn old_runs_are_forgotten_even_if_their_keys_stay_in_use() {
    let mut scenario = Scenario {
        tune: |config| {
            (config.key_ttl, config.kept_runs) = (Duration::from_secs(30), 10);
        },
        check: |outcome| {
            no_wrong_refusals(outcome);
            for node in 0..4 {
                let stats = outcome.cluster.engine(node).stats();
                // Each restart, one every 2 s, leaves an old run id behind. It settles at the first sweep after
                // 30 s (`key_ttl`), and the nodes keep ten settled runs.
                assert!(stats.runs <= 4 + 25 + 10, "seed {}: node {node} remembers {} runs", outcome.seed, stats.runs);
            }
        },
        ..Scenario::new("old_runs_are_forgotten_even_if_their_keys_stay_in_use", 4, 220)
    }
    .load(Load::even("key", BELOW, 2, 220));
    for restart in 0..100 {
        let (at, node) = (10.0 + 2.0 * f64::from(restart), restart as usize % 4);
        scenario = scenario.at(at, Step::Crash(node)).at(at + 0.2, Step::Start(node));
    }
    play_long(&scenario);
}

#[test]
fn key_recovers_quickly_after_forged_updates() {
    let mut scenario = Scenario {
        check: |outcome| {
            let seed = outcome.seed;
            membership_is_complete(outcome);
            assert_eq!(outcome.refused("victim", 2..20), 0, "seed {seed}: refusals before the forged updates");
            assert!(outcome.refused("victim", 20..40) > 0, "seed {seed}: the forged updates had no effect");
            // The last forged update arrives at 39.5 s. Even from its maximum debt, the bucket refills within 1 s.
            assert_eq!(outcome.refused("victim", 41..60), 0, "seed {seed}: refusals after the forged updates");
            assert_eq!(outcome.refused("other", 0..60), 0, "seed {seed}: an unrelated key was refused");
        },
        ..Scenario::new("key_recovers_quickly_after_forged_updates", 5, 60)
    }
    .load(Load::even("victim", 40.0, 2, 60))
    .load(Load::even("other", 40.0, 2, 60));
    for lie in 0..40 {
        scenario = scenario.at(20.0 + 0.5 * f64::from(lie), Step::Lie(4, "victim"));
    }
    play_long(&scenario);
}

#[test]
fn stalling_member_does_not_disturb_the_others() {
    let mut scenario = Scenario {
        check: |outcome| {
            membership_is_complete(outcome);
            let ratio = outcome.tally().ratio();
            assert!((0.98..=1.02).contains(&ratio), "seed {}: admitted / central = {ratio}", outcome.seed);
        },
        ..Scenario::new("stalling_member_does_not_disturb_the_others", 5, 60)
    }
    .load(Load::even("key", 400.0, 2, 60));
    for stop in 0..100 {
        // Node 2 runs for only a fifth of the time.
        let at = 10.0 + 0.4 * f64::from(stop);
        scenario = scenario.at(at, Step::Freeze(2)).at(at + 0.32, Step::Thaw(2));
    }
    play_long(&scenario);
}

/// Like `churn::nodes_restarted_in_quick_succession_find_each_other`, with ten times as many restarts.
#[test]
#[ignore = "takes minutes"]
fn nodes_restarted_a_hundred_times_find_each_other() {
    let mut scenario = Scenario {
        check: membership_is_complete,
        ..Scenario::new("nodes_restarted_a_hundred_times_find_each_other", 8, 1_050)
    };
    for round in 0..100 {
        for node in 0..8 {
            let at = 10.0 + 10.0 * f64::from(round) + 0.25 * node as f64;
            scenario = scenario.at(at, Step::Crash(node)).at(at + 0.1, Step::Start(node));
        }
    }
    play_long(&scenario);
}
