//! Tests of secrets that are introduced or replaced while a cluster is under load.

use std::{ops::Range, time::Duration};

use peerlimit::{
    Sealing, Secrets,
    gossip::{Drops, EngineConfig},
};
use peerlimit_testkit::sim::{
    network::Link,
    play_long,
    scenario::{Load, Outcome, Scenario, Step},
};

use crate::simulator::promises::{BELOW, membership_is_complete};

const NODES: usize = 5;

/// When the nodes switch to the new secret, in seconds since the start. The range includes a short margin at the end.
/// During this time, the cluster may exceed its quota.
const SWITCH: Range<u64> = 30..44;

fn secrets(bytes: &[u8]) -> Secrets {
    Secrets::new(bytes.iter().map(|byte| [*byte; 32])).expect("good secrets")
}

fn with_old_secret(config: &mut EngineConfig) {
    config.secrets = Some(secrets(&[1]));
}

/// Schedules a staged roll-out of secrets. Each stage updates all nodes, one by one, before the next stage begins.
fn roll_out(mut scenario: Scenario, stages: &[fn() -> Secrets]) -> Scenario {
    for (stage, secrets) in stages.iter().enumerate() {
        for node in 0..NODES {
            let at = 10.0 + 20.0 * stage as f64 + 3.0 * node as f64;
            scenario = scenario.at(at, Step::Secrets(node, *secrets));
        }
    }
    scenario
}

/// Checks that the roll-out caused no wrong refusals, dropped no frames and lost no members.
fn nothing_is_lost_during_the_rollout(outcome: &mut Outcome) {
    assert_eq!(outcome.tally_of("key").refused_wrongly, 0, "seed {}", outcome.seed);
    // Keys are hashed with the secret. During the switch, nodes with the old secret and nodes with the new one
    // therefore use separate buckets, and the cluster can admit twice the quota.
    let ratio = |seconds: Range<u64>| {
        outcome.admitted("over", seconds.clone()) as f64 / outcome.central("over", seconds) as f64
    };
    for seconds in [5..SWITCH.start, SWITCH.end..80] {
        let ratio = ratio(seconds);
        assert!((0.99..=1.01).contains(&ratio), "seed {}: {ratio}", outcome.seed);
    }
    let ratio = ratio(SWITCH);
    assert!((1.1..=2.01).contains(&ratio), "seed {}: {ratio} while the secret changes", outcome.seed);
    membership_is_complete(outcome);
    for node in 0..NODES {
        let stats = outcome.cluster.engine(node).stats();
        assert_eq!(stats.drops, Drops::default(), "seed {}: node {node}", outcome.seed);
        assert_eq!(stats.syncs_failed, 0, "seed {}: node {node}", outcome.seed);
        assert!(stats.syncs > 50, "seed {}: node {node} had {} exchanges", outcome.seed, stats.syncs);
    }
    assert_eq!(outcome.cluster.members_lost, 0, "seed {}", outcome.seed);
}

/// Returns a scenario that exercises both periodic and urgent updates. The key `"key"` stays below its quota, so most
/// of its updates are sent periodically. The key `"over"` is overloaded, so its updates are urgent.
fn under_load(name: &'static str, tune: fn(&mut EngineConfig)) -> Scenario {
    let check = nothing_is_lost_during_the_rollout;
    Scenario { tune, check, ..Scenario::new(name, NODES, 80) }
        .load(Load::even("key", BELOW, 2, 80))
        .load(Load::even("over", 500.0, 2, 80))
}

#[test]
fn secret_rotation_under_load_loses_nothing() {
    let stages: [fn() -> Secrets; 3] = [|| secrets(&[1, 2]), || secrets(&[2, 1]), || secrets(&[2])];
    let name = "secret_rotation_under_load_loses_nothing";
    play_long(&roll_out(under_load(name, with_old_secret), &stages));
}

#[test]
fn introducing_a_secret_under_load_loses_nothing() {
    let stages: [fn() -> Secrets; 3] =
        [|| secrets(&[1]).at_stage(Sealing::Prepared), || secrets(&[1]).at_stage(Sealing::Preferred), || secrets(&[1])];
    let name = "introducing_a_secret_under_load_loses_nothing";
    play_long(&roll_out(under_load(name, |_| {}), &stages));
}

#[test]
fn secret_rotation_works_on_an_unreliable_network() {
    let stages: [fn() -> Secrets; 3] = [|| secrets(&[1, 2]), || secrets(&[2, 1]), || secrets(&[2])];
    let name = "secret_rotation_works_on_an_unreliable_network";
    let link = Link { jitter: 1.0, delay: Duration::from_millis(10), ..Link::LAN.with_duplicates(0.3).with_loss(0.05) };
    let scenario = Scenario {
        check: |outcome| {
            membership_is_complete(outcome);
            for node in 0..NODES {
                let stats = outcome.cluster.engine(node).stats();
                // With packet loss, an update can arrive before its sender has joined. A wrong secret has other causes.
                let mut drops = stats.drops;
                drops.not_a_member = 0;
                assert_eq!(drops, Drops::default(), "seed {}: node {node}", outcome.seed);
                assert!(stats.duplicates > 0, "seed {}: node {node}", outcome.seed);
            }
        },
        ..under_load(name, with_old_secret).on(link)
    };
    play_long(&roll_out(scenario, &stages));
}

/// Tests a mistake that the guide warns about: one node encrypts with a new secret before its peers have that secret.
#[test]
fn frames_sealed_with_an_unknown_secret_are_dropped_and_counted() {
    let scenario = Scenario {
        tune: with_old_secret,
        check: |outcome| {
            let stats: Vec<_> = (0..NODES).map(|node| outcome.cluster.engine(node).stats()).collect();
            assert!(stats.iter().all(|stats| stats.drops.unknown_secret > 0), "seed {}: {stats:?}", outcome.seed);
            // The cluster recovers once all nodes know both secrets.
            membership_is_complete(outcome);
        },
        ..Scenario::new("frames_sealed_with_an_unknown_secret_are_dropped_and_counted", NODES, 90)
    };
    let mut scenario = scenario.at(10.0, Step::Secrets(0, || secrets(&[2])));
    for node in 0..NODES {
        scenario = scenario.at(40.0, Step::Secrets(node, || secrets(&[1, 2])));
    }
    play_long(&scenario);
}
