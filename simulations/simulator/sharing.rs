//! Tests that all nodes share one quota, even if the load is uneven or the key is idle for a while.

use std::time::Duration;

use peerlimit::Quota;
use peerlimit_testkit::sim::{
    play, play_long,
    scenario::{Load, Outcome, Scenario, Spread},
};

use crate::simulator::promises::no_wrong_refusals;

/// Returns a scenario with six replicas. The first gets half of the requests, the next a quarter, and so on.
fn uneven(name: &'static str, rate: f64) -> Scenario {
    let quota = Quota::new(400, Duration::from_secs(10)).expect("a good quota");
    let scenario = Scenario { quota, ..Scenario::new(name, 6, 75) };
    (0..6).fold(scenario, |scenario, node| {
        let part = rate / f64::from(1 << (node + 1).min(5));
        scenario.load(Load::even("key", part, 5, 75).spread(Spread::Node(node)))
    })
}

#[test]
fn six_unevenly_loaded_replicas_share_one_quota() {
    // The quota is 400 in ten seconds. The load is four times as high.
    let scenario = Scenario {
        check: |outcome| {
            // Skip the first ten seconds of the load, in which the burst is spent.
            for window in (15..65).step_by(10) {
                let admitted = outcome.admitted("key", window..window + 10);
                let seed = outcome.seed;
                assert!((392..=408).contains(&admitted), "seed {seed}: {admitted} in ten seconds from {window} s");
            }
            outcome.check_bound();
            let ratio = outcome.tally().ratio();
            assert!((0.99..=1.01).contains(&ratio), "seed {}: admitted / central = {ratio}", outcome.seed);
        },
        ..uneven("six_unevenly_loaded_replicas_share_one_quota", 160.0)
    };
    play_long(&scenario);
}

#[test]
fn uneven_load_below_the_quota_is_never_refused() {
    // The total load is 90 % of the quota, and one of the six replicas gets half of it. If the quota were split evenly,
    // that replica would refuse requests.
    let scenario = Scenario {
        check: |outcome| {
            no_wrong_refusals(outcome);
            assert_eq!(outcome.tally().refused(), 0, "seed {}", outcome.seed);
        },
        ..uneven("uneven_load_below_the_quota_is_never_refused", 36.0)
    };
    play(&scenario);
}

#[test]
fn one_busy_replica_can_use_the_whole_quota() {
    let quota = Quota::new(400, Duration::from_secs(10)).expect("a good quota");
    let scenario = Scenario {
        quota,
        check: |outcome| {
            let tally = outcome.tally();
            // Allow for clock drift: a request that arrives just as a permit is refilled may be decided either way.
            assert!(tally.admitted.abs_diff(tally.central) <= 2, "seed {}: {tally:?}", outcome.seed);
        },
        ..Scenario::new("one_busy_replica_can_use_the_whole_quota", 6, 75)
    }
    .load(Load::even("key", 160.0, 5, 75).spread(Spread::Node(3)));
    play_long(&scenario);
}

/// Returns a scenario with a quota of 1 per second and a burst of 10. The key gets a thousand requests within one
/// second, and then none for 30 s. This happens five times.
fn bursts_after_idleness(name: &'static str) -> Scenario {
    let quota = Quota::per_second(1).burst(10);
    let scenario = Scenario { quota, check: one_burst_per_idle_period, ..Scenario::new(name, 5, 170) };
    (0..5).fold(scenario, |scenario, period| {
        let from = 10 + 31 * period;
        scenario.load(Load::even("key", 1_000.0, from, from + 1))
    })
}

/// Checks that after each idle period, all nodes together admit only one burst.
fn one_burst_per_idle_period(outcome: &mut Outcome) {
    for period in 0..5 {
        let from = 10 + 31 * period;
        let admitted = outcome.admitted("key", from..from + 1);
        // A central bucket would admit 10 or 11 requests. The cluster admits a few more, because an update takes up to
        // 1.5 ms to reach the other nodes.
        let seed = outcome.seed;
        assert!(
            (10..=16).contains(&admitted),
            "seed {seed}: {admitted} permits admitted after idle period {period}, but the burst is 10"
        );
    }
    outcome.check_bound();
}

#[test]
fn cluster_admits_only_one_burst_after_idleness() {
    play_long(&bursts_after_idleness("cluster_admits_only_one_burst_after_idleness"));
}

#[test]
fn cluster_admits_only_one_burst_after_key_eviction() {
    let scenario = Scenario {
        tune: |config| {
            config.key_ttl = Duration::from_secs(5);
        },
        check: |outcome| {
            one_burst_per_idle_period(outcome);
            let evicted = (0..5).map(|node| outcome.cluster.table(node).stats().idle).min();
            assert!(evicted >= Some(4), "seed {}: the key was evicted {evicted:?} times", outcome.seed);
        },
        ..bursts_after_idleness("cluster_admits_only_one_burst_after_key_eviction")
    };
    play_long(&scenario);
}
