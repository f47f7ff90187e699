//! The main promises of the cluster: no wrong refusals, one shared quota, and complete membership.

use std::time::Duration;

use peerlimit::{
    Quota,
    crdt::{ScopeId, ScopedDigest},
};
use peerlimit_testkit::sim::{
    network::Link,
    play,
    scenario::{Load, Outcome, Scenario, Spread, Step},
};

/// A load of 80 % of the quota, in requests per second.
pub const BELOW: f64 = 80.0;

/// Checks that the cluster admitted every request that one central bucket would have admitted.
pub fn no_wrong_refusals(outcome: &mut Outcome) {
    let total = outcome.total();
    assert!(total.offered > 0, "no load");
    assert_eq!(total.refused_wrongly, 0, "seed {}: {total:?}", outcome.seed);
}

/// Checks that each running node sees all other running nodes as members, and no others.
pub fn membership_is_complete(outcome: &mut Outcome) {
    assert!(outcome.cluster.all_see_all(), "seed {}: a node has a wrong member list", outcome.seed);
}

#[test]
fn nodes_agree_on_spent_permits() {
    let scenario = Scenario {
        // This quota refills so slowly that the test can compare exact counts.
        quota: Quota::per_day(1000),
        link: Link::LAN.with_loss(0.1).with_duplicates(0.1),
        check: |outcome| {
            membership_is_complete(outcome);
            let key = outcome.cluster.digest("key");
            let left = 1000 - outcome.tally().admitted;
            for node in 0..5 {
                // Tolerate two extra permits: the node may have copied its bucket from a peer that had missed one or
                // two admissions.
                let remaining = outcome.cluster.remaining(node, key);
                let seed = outcome.seed;
                assert!(
                    (left..=left + 2).contains(&remaining),
                    "seed {seed}: node {node} has {remaining} permits, expected {left} or up to 2 more"
                );
            }
        },
        ..Scenario::new("nodes_agree_on_spent_permits", 5, 20)
    }
    .load(Load::even("key", 100.0, 5, 10));
    play(&scenario);
}

#[test]
fn newcomer_causes_no_wrong_refusals() {
    let scenario = Scenario {
        first: 0..4,
        check: |outcome| {
            no_wrong_refusals(outcome);
            membership_is_complete(outcome);
        },
        ..Scenario::new("newcomer_causes_no_wrong_refusals", 5, 90)
    }
    .at(60.0, Step::Start(4))
    .load(Load::even("key", BELOW, 2, 90));
    play(&scenario);
}

#[test]
fn restarted_node_causes_no_wrong_refusals() {
    let scenario = Scenario {
        check: |outcome| {
            no_wrong_refusals(outcome);
            membership_is_complete(outcome);
        },
        ..Scenario::new("restarted_node_causes_no_wrong_refusals", 5, 60)
    }
    .at(30.0, Step::Crash(2))
    .at(30.5, Step::Start(2))
    .load(Load::even("key", BELOW, 2, 60));
    play(&scenario);
}

#[test]
fn rolling_deploy_causes_no_wrong_refusals() {
    let mut scenario = Scenario {
        check: |outcome| {
            no_wrong_refusals(outcome);
            membership_is_complete(outcome);
        },
        ..Scenario::new("rolling_deploy_causes_no_wrong_refusals", 5, 70)
    }
    .load(Load::even("key", BELOW, 2, 70));
    for node in 0..5 {
        let at = 20.0 + 6.0 * node as f64;
        scenario = scenario.at(at, Step::Leave(node)).at(at + 2.0, Step::Start(node));
    }
    play(&scenario);
}

#[test]
fn evicted_key_causes_no_wrong_refusals() {
    let scenario = Scenario {
        tune: |config| {
            config.key_ttl = Duration::from_secs(5);
        },
        check: |outcome| {
            no_wrong_refusals(outcome);
            for node in 0..3 {
                assert_eq!(outcome.cluster.table(node).stats().keys, 0, "seed {}: a bucket remains", outcome.seed);
                assert_eq!(outcome.cluster.engine(node).stats().cells, 0, "seed {}: a cell remains", outcome.seed);
            }
        },
        ..Scenario::new("evicted_key_causes_no_wrong_refusals", 3, 60)
    }
    .load(Load::even("key", BELOW, 2, 12))
    .load(Load::even("key", BELOW, 22, 32))
    .load(Load::even("key", BELOW, 40, 50));
    play(&scenario);
}

#[test]
fn load_moving_between_nodes_causes_no_wrong_refusals() {
    let scenario = Scenario {
        check: no_wrong_refusals,
        ..Scenario::new("load_moving_between_nodes_causes_no_wrong_refusals", 3, 60)
    }
    .load(Load::even("key", BELOW, 2, 60).spread(Spread::Moving(Duration::from_secs(7))));
    play(&scenario);
}

#[test]
fn cluster_limits_a_flash_crowd_like_one_central_bucket() {
    let scenario = Scenario {
        check: |outcome| {
            let tally = outcome.tally();
            assert!((0.95..=1.05).contains(&tally.ratio()), "seed {}: {tally:?}", outcome.seed);
            assert!(tally.excess <= 0.5, "seed {}: {tally:?}", outcome.seed);
        },
        ..Scenario::new("cluster_limits_a_flash_crowd_like_one_central_bucket", 10, 20)
    }
    .load(Load::even("key", 1000.0, 5, 20));
    play(&scenario);
}

#[test]
fn hot_key_does_not_prevent_updates_of_a_quiet_key() {
    let scenario = Scenario {
        quota: Quota::per_second(1000).burst(1000),
        check: |outcome| {
            let quiet = ScopedDigest { scope: ScopeId::of(""), digest: outcome.cluster.digest("quiet") };
            let admitted = outcome.tally_of("quiet").admitted;
            for node in 1..3 {
                // Only node 0 gets requests for the quiet key, and the last one arrived a second ago. By now, the other
                // nodes must know how many permits node 0 admitted.
                let cells = outcome.cluster.engine(node).log().cells_of(quiet);
                let known: u64 = cells.map(|cell| cell.count.permits).sum();
                assert_eq!(known, admitted, "seed {}: node {node}", outcome.seed);
            }
        },
        ..Scenario::new("hot_key_does_not_prevent_updates_of_a_quiet_key", 3, 12)
    }
    .load(Load::even("hot", 5000.0, 3, 12))
    .load(Load::even("quiet", 5.0, 5, 11).spread(Spread::Node(0)));
    play(&scenario);
}
