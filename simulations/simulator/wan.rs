//! Tests of multi-region clusters that use `Preset::Wan`.

use std::time::Duration;

use peerlimit::{
    Quota,
    gossip::{EngineConfig, Preset},
};
use peerlimit_testkit::sim::{
    cluster::Cluster,
    network::Link,
    play, play_seeds,
    scenario::{Load, Scenario},
};

use crate::simulator::promises::no_wrong_refusals;

const QUOTA: Quota = Quota::per_second(100).burst(50);
/// A link halfway around the world, with 1 % loss.
const FAR: Link = Link { delay: Duration::from_millis(150), jitter: 0.2, loss: 0.01, duplicate: 0.0 };
const SECS: fn(u64) -> Duration = Duration::from_secs;

fn wan(config: &mut EngineConfig) {
    config.pace = Preset::Wan.pace();
}

/// Runs a healthy cluster for ten minutes, and checks its member lists once a second. Returns how many checks found a
/// member missing.
fn lost_members(seed: u64, trace: bool, tune: fn(&mut EngineConfig)) -> u32 {
    let mut cluster = Cluster::new(seed, 6, QUOTA, FAR, tune);
    cluster.trace = trace;
    (0..6).for_each(|node| cluster.start(node));
    cluster.run_until_true("all nodes see each other at first", SECS(60), Cluster::all_see_all);
    cluster.run_for(SECS(10));
    let mut lost = 0;
    for _ in 0..600 {
        cluster.run_for(SECS(1));
        lost += u32::from(!cluster.all_see_all());
    }
    lost
}

#[test]
fn distant_members_are_never_declared_down() {
    play_seeds("distant_members_are_never_declared_down", 10, |seed, trace| {
        assert_eq!(lost_members(seed, trace, wan), 0);
    });
}

#[test]
fn worldwide_cluster_causes_no_wrong_refusals() {
    let scenario = Scenario {
        link: FAR,
        tune: wan,
        check: no_wrong_refusals,
        ..Scenario::new("worldwide_cluster_causes_no_wrong_refusals", 6, 60)
    }
    .load(Load::even("key", 50.0, 10, 60));
    play(&scenario);
}
