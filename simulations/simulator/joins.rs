//! Tests of joins: before a newcomer reports ready, it must know all members and all spent permits.

use std::{collections::BTreeMap, time::Duration};

use peerlimit::{
    Quota,
    gossip::{EngineConfig, wire::NodeName},
};
use peerlimit_testkit::sim::{cluster::Cluster, network::Link, play_seeds};
use rand::{RngExt, SeedableRng, rngs::Xoshiro256PlusPlus, seq::index::sample};

/// A quota so slow that no permit is refilled during a test.
const QUOTA: Quota = Quota::every(Quota::MAX_INTERVAL).burst(100);
const KEYS: usize = 8;

/// Gives the node a long name, like a Kubernetes pod's, so that datagrams hold a realistic number of members.
fn named_like_a_pod(config: &mut EngineConfig) {
    let name = format!("payments-api-7c9d8b6f5d-{:0>9}", config.name.as_str());
    config.name = NodeName::try_from(name).expect("short enough");
}

/// Adds a node to a cluster of up to 99 nodes, and returns how long the new node took to become ready.
///
/// Then waits for `settling_time`, and checks that the new node has caught up. It must know all running members, and
/// all admissions known to the member that it joined through. With `crash`, one member crashes just before the join.
fn join(seed: u64, trace: bool, link: Link, settling_time: Duration, crash: bool) -> Duration {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(!seed);
    let nodes = rng.random_range(if crash { 4 } else { 2 }..=100);
    let mut cluster = Cluster::new(seed, nodes, QUOTA, link, named_like_a_pod);
    let newcomer = nodes - 1;
    // With `crash`, at least one member must not be a seed: that member will crash.
    let seeds = rng.random_range(1..=3.min(newcomer - usize::from(crash)));
    cluster.seeds = sample(&mut rng, newcomer, seeds).into_vec();
    (0..newcomer).for_each(|node| cluster.start(node));
    cluster.run_until_true("the others see each other", Duration::from_secs(120), Cluster::all_see_all);
    cluster.run_for(Duration::from_secs(5));
    cluster.trace = trace;

    // Spend permits right up to the join, so that some are still unpublished when the new node starts.
    let keys: Vec<_> = (0..KEYS).map(|key| cluster.digest(&key.to_string())).collect();
    for _ in 0..400 {
        assert!(cluster.check(rng.random_range(0..newcomer), keys[rng.random_range(0..KEYS)]));
        cluster.run_for(Duration::from_millis(1));
    }
    if crash {
        let victim = (0..newcomer).find(|node| !cluster.seeds.contains(node)).expect("there are more nodes than seeds");
        cluster.crash(victim);
    }
    cluster.start(newcomer);
    let started = cluster.now;
    // Snapshots of the remaining permits, indexed by time, node and key.
    let mut known: BTreeMap<Duration, Vec<Vec<u64>>> = BTreeMap::new();
    while !cluster.serving().contains(&newcomer) {
        let left = |node| keys.iter().map(|key| cluster.remaining(node, *key)).collect();
        let running = cluster.running_nodes();
        known.insert(
            cluster.now,
            (0..newcomer).map(|node| if running.contains(&node) { left(node) } else { Vec::new() }).collect(),
        );
        cluster.run_for(Duration::from_millis(1));
        assert!(cluster.now < started + Duration::from_secs(30), "seed {seed}: not ready with {nodes} nodes");
    }
    let took = cluster.now - started;
    let (host, at) = cluster.joined[&newcomer];
    cluster.run_for(settling_time);

    let members = cluster.engine(newcomer).members().len();
    let others = cluster.running_nodes().len() - 1;
    assert!(members >= others, "seed {seed}: {members} of {others} members known, ready after {took:?}");
    let (_, known) = known.range(..=at).next_back().expect("recorded before the newcomer was ready");
    for (key, left) in keys.iter().zip(&known[host]) {
        let here = cluster.remaining(newcomer, *key);
        assert!(
            here <= *left,
            "seed {seed}: new node has {here} permits left, but node {host} had only {left} ({nodes} nodes)"
        );
    }
    took
}

#[test]
fn ready_newcomers_know_all_members_and_spent_permits() {
    play_seeds("ready_newcomers_know_all_members_and_spent_permits", 40, |seed, trace| {
        join(seed, trace, Link::LAN, Duration::ZERO, false);
    });
}

#[test]
fn newcomers_catch_up_within_a_second_despite_packet_loss() {
    play_seeds("newcomers_catch_up_within_a_second_despite_packet_loss", 40, |seed, trace| {
        join(seed, trace, Link::LAN.with_loss(0.1), Duration::from_secs(1), false);
    });
}

#[test]
fn crashed_member_does_not_delay_newcomers() {
    play_seeds("crashed_member_does_not_delay_newcomers", 20, |seed, trace| {
        let took = join(seed, trace, Link::LAN, Duration::ZERO, true);
        assert!(took < Duration::from_millis(500), "seed {seed}: ready after {took:?}");
    });
}

#[test]
fn newcomers_get_the_counts_when_all_members_are_new() {
    play_seeds("newcomers_get_the_counts_when_all_members_are_new", 20, |seed, _| {
        let mut cluster = Cluster::new(seed, 6, QUOTA, Link::LAN, |_| {});
        let key = cluster.digest("ann");
        cluster.seeds = vec![0];
        cluster.start(0);
        assert!((0..30).all(|_| cluster.check(0, key)));
        cluster.run_for(Duration::from_secs(6));
        cluster.start(1);
        cluster.run_for(Duration::from_secs(1));
        cluster.leave(0);
        cluster.run_for(Duration::from_secs(1));
        // The only member with the counts is not established yet, and answers later than the other newcomers.
        cluster.distant = Some((1, Duration::from_millis(100)));
        cluster.seeds = (1..6).collect();
        (2..6).for_each(|node| cluster.start(node));
        let deadline = cluster.now + Duration::from_secs(5);
        while cluster.serving().len() < 5 {
            assert!(cluster.now < deadline, "seed {seed}: only {:?} are ready", cluster.serving());
            cluster.run_for(Duration::from_millis(1));
            cluster.serving().into_iter().for_each(|node| assert_eq!(cluster.remaining(node, key), 70, "seed {seed}"));
        }
    });
}

#[test]
fn newcomers_that_have_the_counts_of_a_young_member_do_not_warn() {
    play_seeds("newcomers_that_have_the_counts_of_a_young_member_do_not_warn", 20, |seed, _| {
        let mut cluster = Cluster::new(seed, 5, QUOTA, Link::LAN, |_| {});
        let key = cluster.digest("ann");
        cluster.seeds = vec![0];
        cluster.start(0);
        assert!((0..30).all(|_| cluster.check(0, key)));
        cluster.run_for(Duration::from_secs(6));
        cluster.start(1);
        cluster.run_for(Duration::from_secs(1));
        cluster.leave(0);
        cluster.run_for(Duration::from_secs(1));
        // Discovery still lists the node that has left. A newcomer asks node 1 first, and may ask another newcomer last.
        cluster.seeds = (0..5).collect();
        (2..5).for_each(|node| cluster.start(node));
        cluster.run_until_true("all are ready", Duration::from_secs(5), |cluster| cluster.serving().len() == 4);
        assert_eq!([2, 3, 4].map(|node| cluster.remaining(node, key)), [70; 3], "seed {seed}");
        assert_eq!(cluster.blind_starts, 0, "seed {seed}");
    });
}
