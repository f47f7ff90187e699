//! Partitions: members that cannot reach each other.

use std::time::Duration;

use peerlimit::{PartitionPolicy, Quota, gossip::EngineConfig};
use peerlimit_testkit::sim::{
    cluster::{Cluster, addr_of},
    network::{Cut, Link},
    play, play_long, play_seeds,
    scenario::{Load, Outcome, Scenario, Step},
};

use crate::simulator::promises::{BELOW, membership_is_complete, no_wrong_refusals};

#[test]
fn healed_partition_causes_no_wrong_refusals() {
    let scenario = Scenario {
        cuts: vec![Cut::between(20, 80, 0..2, 2..5)],
        check: |outcome| {
            no_wrong_refusals(outcome);
            membership_is_complete(outcome);
        },
        ..Scenario::new("healed_partition_causes_no_wrong_refusals", 5, 120)
    }
    .load(Load::even("key", BELOW, 2, 120));
    play(&scenario);
}

#[test]
fn each_side_of_a_partition_admits_one_quota() {
    let scenario = Scenario {
        cuts: vec![Cut::between(20, 80, 0..2, 2..5)],
        check: |outcome| {
            membership_is_complete(outcome);
            let during = outcome.admitted("key", 20..80);
            assert!(during <= 2 * 6000 + 2 * 50, "seed {}: {during} admitted in 60 s", outcome.seed);
            // The members reconnect about three seconds after the partition ends, and share one quota again half a
            // second (the refill time) later. Count over five seconds, because per-second counts vary by a few permits.
            for second in 84..115 {
                let admitted = outcome.admitted("key", second..second + 5);
                assert!((490..=510).contains(&admitted), "seed {}: {admitted} in 5 s from {second} s", outcome.seed);
            }
        },
        ..Scenario::new("each_side_of_a_partition_admits_one_quota", 5, 120)
    }
    .load(Load::even("key", 400.0, 2, 120));
    play(&scenario);
}

/// Returns each node's estimate of how many permits the cluster admitted beyond the quota.
fn counted(outcome: &Outcome) -> Vec<u64> {
    outcome.cluster.running_nodes().into_iter().map(|node| outcome.cluster.table(node).stats().excess).collect()
}

#[test]
fn excess_admissions_during_a_partition_are_counted() {
    let scenario = Scenario {
        cuts: vec![Cut::between(20, 40, 0..1, 1..3)],
        check: |outcome| {
            let (seed, tally) = (outcome.seed, outcome.tally());
            let too_much = (tally.admitted - tally.central) as f64;
            for count in counted(outcome) {
                let ratio = count as f64 / too_much;
                assert!((0.8..=1.2).contains(&ratio), "seed {seed}: excess counter is {count}, expected {too_much}");
            }
        },
        ..Scenario::new("excess_admissions_during_a_partition_are_counted", 3, 60)
    }
    .load(Load::even("key", 1_000.0, 2, 60));
    play_long(&scenario);
}

#[test]
fn excess_over_the_quota_is_near_zero_without_a_partition() {
    let scenario = Scenario {
        check: |outcome| {
            let (seed, admitted) = (outcome.seed, outcome.tally().admitted);
            for count in counted(outcome) {
                assert!(count * 100 <= admitted, "seed {seed}: {count} of {admitted} admissions counted as excess");
            }
        },
        ..Scenario::new("excess_over_the_quota_is_near_zero_without_a_partition", 3, 62)
    }
    .load(Load::even("key", 1_000.0, 2, 62));
    play_long(&scenario);
}

fn conservative(config: &mut EngineConfig) {
    config.on_partition = PartitionPolicy::Conservative;
}

/// Ten nodes get 400 requests a second, and are split into four and six for a minute. The test checks that both parts
/// together admit 0.9 to 1.1 times the quota in the last 45 s.
#[test]
fn conservative_policy_keeps_a_split_cluster_within_the_quota() {
    let scenario = Scenario {
        cuts: vec![Cut::between(20, 80, 0..4, 4..10)],
        tune: conservative,
        check: |outcome| {
            membership_is_complete(outcome);
            // By second 35, each node has declared all unreachable members down.
            let during = outcome.admitted("key", 35..80);
            assert!(during as f64 <= 1.1 * 4500.0, "seed {}: {during} admitted in 45 s", outcome.seed);
            assert!(during as f64 >= 0.9 * 4500.0, "seed {}: {during} admitted in 45 s", outcome.seed);
            let after = outcome.admitted("key", 100..120);
            assert!((1960..=2040).contains(&after), "seed {}: {after} admitted in 20 s", outcome.seed);
        },
        ..Scenario::new("conservative_policy_keeps_a_split_cluster_within_the_quota", 10, 120)
    }
    .load(Load::even("key", 400.0, 2, 120));
    play_long(&scenario);
}

#[test]
fn leaving_members_do_not_shrink_the_quota() {
    let scenario = Scenario {
        tune: conservative,
        check: |outcome| {
            let after = outcome.admitted("key", 20..40);
            assert!((1960..=2040).contains(&after), "seed {}: {after} admitted in 20 s", outcome.seed);
        },
        ..Scenario::new("leaving_members_do_not_shrink_the_quota", 6, 40)
    }
    .load(Load::even("key", 400.0, 2, 40));
    let scenario = (0..4).fold(scenario, |scenario, node| scenario.at(10.0 + node as f64, Step::Leave(node)));
    play(&scenario);
}

#[test]
fn quota_share_of_crashed_members_is_eventually_reused() {
    let scenario = Scenario {
        tune: conservative,
        check: |outcome| {
            // Two of the four members are missing. The other two must use only half of the quota.
            let half = outcome.admitted("key", 100..110);
            assert!((480..=520).contains(&half), "seed {}: {half} admitted in 10 s by half the cluster", outcome.seed);
            let whole = outcome.admitted("key", 340..350);
            assert!((980..=1020).contains(&whole), "seed {}: {whole} admitted in 10 s, expected 1000", outcome.seed);
        },
        ..Scenario::new("quota_share_of_crashed_members_is_eventually_reused", 4, 350)
    }
    .at(10.0, Step::Crash(0))
    .at(10.0, Step::Crash(1))
    .load(Load::even("key", 300.0, 95, 110))
    .load(Load::even("key", 300.0, 335, 350));
    play_long(&scenario);
}

#[test]
fn one_way_link_failure_does_not_split_the_cluster() {
    let scenario = Scenario {
        cuts: vec![Cut { one_way: true, ..Cut::between(10, 70, [0], [1]) }],
        check: |outcome| {
            no_wrong_refusals(outcome);
            membership_is_complete(outcome);
        },
        ..Scenario::new("one_way_link_failure_does_not_split_the_cluster", 5, 90)
    }
    .load(Load::even("key", BELOW, 2, 90));
    play(&scenario);
}

#[test]
fn node_that_only_receives_keeps_reporting_its_missing_members() {
    play_seeds("node_that_only_receives_keeps_reporting", 25, |seed, _| {
        let mut cluster = Cluster::new(seed, 3, Quota::per_second(100), Link::LAN, |_| {});
        (0..3).for_each(|node| cluster.start(node));
        // Node 1 returns with a new identity, which node 2 takes for a sign of life.
        cluster.cuts =
            vec![Cut::between(10, 25, [1], [0, 2]), Cut { one_way: true, ..Cut::between(12, 45, [2], [0, 1]) }];
        let problems = |cluster: &Cluster, node| cluster.engine(node).problems(cluster.local(node));
        cluster.run_until(Duration::from_secs(24));
        while cluster.now < Duration::from_secs(45) {
            let problems = problems(&cluster, 2);
            let names_both = |text: &str| [0, 1].iter().all(|node| text.contains(&addr_of(*node).to_string()));
            assert!(problems.iter().any(|of| names_both(&of.description)), "at {:?}: {problems:?}", cluster.now);
            cluster.run_for(Duration::from_millis(100));
        }
        let is_well = |cluster: &Cluster| (0..3).all(|node| problems(cluster, node).is_empty());
        cluster.run_until_true("no node has a problem", Duration::from_secs(10), is_well);
    });
}

#[test]
fn both_sides_report_a_one_way_partition_in_time() {
    play_seeds("both_sides_report_a_one_way_partition_in_time", 50, |seed, _| {
        let mut cluster = Cluster::new(seed, 2, Quota::per_second(100), Link::LAN, |_| {});
        cluster.start(0);
        cluster.run_for(Duration::from_millis(seed * 20 % 1_000));
        cluster.start(1);
        cluster.cuts = vec![Cut { one_way: true, ..Cut::between(10, 45, [1], [0]) }];
        // Up to two probes, and the suspicion.
        cluster.run_until(Duration::from_millis(15_100));
        assert!((0..2).all(|node| !cluster.engine(node).problems(cluster.local(node)).is_empty()), "seed {seed}");
    });
}

#[test]
fn partition_heals_even_after_members_are_forgotten() {
    let scenario = Scenario {
        cuts: vec![Cut::between(20, 140, 0..2, 2..5)],
        tune: |config| config.forget_after = Duration::from_secs(30),
        check: |outcome| {
            no_wrong_refusals(outcome);
            membership_is_complete(outcome);
        },
        ..Scenario::new("partition_heals_even_after_members_are_forgotten", 5, 160)
    }
    .load(Load::even("key", BELOW, 2, 160));
    play_long(&scenario);
}

#[test]
fn membership_recovers_after_a_flapping_link() {
    let flap = |begin: u64| Cut::between(begin, begin + 4, [0, 1], [2, 3, 4]);
    let scenario = Scenario {
        link: Link::LAN.with_loss(0.05),
        cuts: (10..60).step_by(7).map(flap).collect(),
        check: |outcome| {
            no_wrong_refusals(outcome);
            membership_is_complete(outcome);
        },
        ..Scenario::new("membership_recovers_after_a_flapping_link", 5, 90)
    }
    .load(Load::even("key", BELOW, 2, 90));
    play_long(&scenario);
}
