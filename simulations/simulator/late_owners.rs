//! The problem `exact_trouble`, for owners that miss the timeout of most requests.

use std::time::Duration;

use peerlimit::{ProblemKind, Quota, gossip::Preset};
use peerlimit_testkit::sim::{
    cluster::{Cluster, Waiting},
    network::{Cut, Link},
    play_seeds,
};
use rand::RngExt as _;

const NODES: usize = 4;

/// Plays seeds with both kinds of policy, and the default timeout.
fn play(name: &str, preset: Preset, link: Link, test: fn(&mut Cluster)) {
    play_seeds(name, 10, |seed, _| {
        let mut cluster = Cluster::new(seed, 2 * NODES, Quota::per_second(100), link, |_| {});
        cluster.tune = Box::new(move |config| config.pace = preset.pace());
        cluster.waiting_for_owners = Waiting { timeout: Duration::from_millis(50), refuses: seed % 2 == 0 };
        (0..NODES).for_each(|node| cluster.start(node));
        cluster.run_for(Duration::from_secs(10));
        test(&mut cluster);
    });
}

/// Sends ten requests a second to each node. Returns the nodes that report late owners afterwards.
fn serve(cluster: &mut Cluster, seconds: u32) -> Vec<usize> {
    const KEYS: &str = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789";
    for _ in 0..seconds * 10 {
        for node in cluster.serving() {
            let key = &KEYS[cluster.rng.random_range(0..KEYS.len())..];
            cluster.request(node, key);
        }
        cluster.run_for(Duration::from_millis(100));
    }
    let reports = |node: &usize| {
        let problems = cluster.engine(*node).problems(cluster.time_at(*node));
        problems.iter().any(|problem| problem.kind == ProblemKind::ExactTrouble && problem.remedy.contains("timeout"))
    };
    cluster.serving().into_iter().filter(reports).collect()
}

#[test]
fn distant_owners_are_reported_until_the_timeout_is_raised() {
    // The jitter lets some answers arrive in time.
    play("late_owners::distant", Preset::Wan, Link::LAN.with_delay(Duration::from_millis(35)), |cluster| {
        serve(cluster, 60);
        (0..20).for_each(|_| assert_eq!(serve(cluster, 1).len(), NODES));
        cluster.waiting_for_owners.timeout = Duration::from_millis(350);
        assert!(serve(cluster, 61).is_empty());
    });
}

#[test]
fn link_that_is_cut_one_way_is_reported_at_both_ends() {
    play("late_owners::link", Preset::Lan, Link::LAN, |cluster| {
        cluster.cuts.push(Cut { one_way: true, ..Cut::between(15, 50, [1], [2]) });
        assert_eq!(serve(cluster, 40), [1, 2]);
        assert!(serve(cluster, 40).is_empty());
    });
}

#[test]
fn deploy_and_crash_cause_no_report() {
    play("late_owners::deploy", Preset::Lan, Link::LAN.with_loss(0.01), |cluster| {
        let serve_calmly =
            |cluster: &mut Cluster, seconds| (0..seconds).for_each(|_| assert!(serve(cluster, 1).is_empty()));
        for node in 0..NODES {
            cluster.seeds = cluster.serving();
            cluster.start(NODES + node);
            serve_calmly(cluster, 3);
            cluster.leave(node);
            serve_calmly(cluster, 3);
        }
        cluster.crash(NODES);
        serve_calmly(cluster, 20);
        assert!(cluster.serving().into_iter().any(|node| cluster.engine(node).stats().owner_timeouts != 0));
    });
}
