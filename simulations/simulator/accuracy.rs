//! Accuracy: how close the cluster stays to one central bucket in each scenario of the catalog.

use std::time::Duration;

use peerlimit::Quota;
use peerlimit_testkit::sim::{catalog::named, cluster::Cluster, network::Link, play_seeds, play_target};

macro_rules! targets {
    ($($name:ident)*) => {
        $(
            #[test]
            fn $name() {
                play_target(&named(stringify!($name)));
            }
        )*

        #[test]
        fn every_scenario_has_a_test() {
            let tests = [$(stringify!($name)),*];
            for target in peerlimit_testkit::sim::catalog::targets() {
                assert!(tests.contains(&target.scenario.name), "{} has no test", target.scenario.name);
            }
        }
    };
}

targets! {
    three_nodes_9x_over
    ten_nodes_10x_over
    ten_nodes_100x_over
    fifty_nodes_10x_over
    ten_nodes_3x_over_a_wide_quota
    three_nodes_9x_over_with_loss
    ten_nodes_10x_over_with_loss
    fifty_nodes_10x_over_with_loss
    ten_nodes_10x_over_at_20_ms
    ten_nodes_100x_over_at_20_ms
    one_busy_node_of_ten
    load_that_moves_from_node_to_node
    nine_tenths_of_the_quota
    a_thousand_keys_up_to_10x_over
}

/// The log of the smallest `max_memory` holds less than a fifth of the cells of these scenarios.
#[test]
fn ten_busy_nodes_keep_their_accuracy_with_a_full_log() {
    for loss in [0.0, 0.05] {
        let mut target = named("a_thousand_keys_up_to_10x_over");
        target.scenario.tune = |config| config.limits = peerlimit::gossip::EngineConfig::limits_in(1 << 20);
        target.scenario.link.loss = loss;
        play_target(&target);
    }
}

/// Each key has so few permits that no later update makes up for a lost one. With one repetition of a push instead of
/// two, the guessers get too much.
#[test]
fn repeated_pushes_keep_a_small_quota_despite_loss() {
    const NODES: usize = 10;
    const KEYS: usize = 1_000;
    play_seeds("repeated_pushes_keep_a_small_quota", 5, |seed, _| {
        let mut cluster = Cluster::new(seed, NODES, Quota::per_minute(5), Link::LAN, |_| {});
        (0..NODES).for_each(|node| cluster.start(node));
        cluster.run_for(Duration::from_secs(6));
        cluster.link = Link::LAN.with_loss(0.1);
        let mut admitted = 0;
        for (key, attempt) in (0..KEYS).flat_map(|key| (0..NODES).map(move |attempt| (key, attempt))) {
            admitted += usize::from(cluster.spend((key + attempt) % NODES, "", &key.to_string(), 1));
            cluster.run_for(Duration::from_millis(15));
        }
        let ratio = admitted as f64 / (5 * KEYS) as f64;
        println!("the guessers get {ratio:.4} of their quota");
        assert!((1.0..=1.01).contains(&ratio), "{ratio}");
    });
}

/// Without repetitions, each key would get about 0.5 extra permits at 1 % loss, and 2.3 at 10 %.
#[test]
fn repeated_pushes_keep_100_a_minute_despite_loss() {
    const NODES: usize = 10;
    const KEYS: usize = 50;
    /// What a central bucket admits: the burst, and two permits that refill during a key's requests.
    const CENTRAL: f64 = 102.0;
    play_seeds("repeated_pushes_keep_100_a_minute", 5, |seed, _| {
        for (loss, most) in [(0.01, 0.1), (0.1, 0.5)] {
            let mut cluster = Cluster::new(seed, NODES, Quota::per_minute(100), Link::LAN, |_| {});
            (0..NODES).for_each(|node| cluster.start(node));
            cluster.run_for(Duration::from_secs(6));
            cluster.link = Link::LAN.with_loss(loss);
            let mut admitted = 0;
            for (key, attempt) in (0..KEYS).flat_map(|key| (0..120).map(move |attempt| (key, attempt))) {
                admitted += usize::from(cluster.spend((key + attempt) % NODES, "", &key.to_string(), 1));
                cluster.run_for(Duration::from_millis(13));
            }
            let extra = admitted as f64 / KEYS as f64 - CENTRAL;
            println!("with a loss of {loss}, a key gets {extra:.2} extra permits");
            assert!((0.0..=most).contains(&extra), "{extra} with a loss of {loss}");
        }
    });
}
