//! Tests that membership converges quickly after joins, restarts and partitions, and then stays stable.

use std::{collections::BTreeSet, time::Duration};

use peerlimit::{
    Quota,
    gossip::{
        EngineConfig,
        wire::{ClusterId, NodeName},
    },
};
use peerlimit_testkit::sim::{
    cluster::{Cluster, addr_of},
    network::{Cut, Link},
    play_seeds,
};

const QUOTA: Quota = Quota::per_second(100).burst(50);
/// A quota that refills so slowly that tests can compare exact counts.
const SLOW: Quota = Quota::every(Duration::from_secs(30 * 60)).burst(100_000);
const SECS: fn(u64) -> Duration = Duration::from_secs;

/// Creates a cluster, starts some or all of its nodes, and waits until they see each other.
fn cluster(seed: u64, trace: bool, nodes: usize, started: usize, tune: fn(&mut EngineConfig)) -> Cluster {
    let mut cluster = Cluster::new(seed, nodes, QUOTA, Link::LAN, tune);
    cluster.trace = trace;
    (0..started).for_each(|node| cluster.start(node));
    cluster.run_until_true("all nodes see each other at first", SECS(20), Cluster::all_see_all);
    // Wait until the nodes no longer gossip about the new members.
    cluster.run_for(SECS(5));
    cluster
}

/// Advances the simulation, checking every 100 ms that no node lists two members with the same address.
fn run_and_check_addresses(cluster: &mut Cluster, time: Duration) {
    let end = cluster.now + time;
    while cluster.now < end {
        cluster.run_for(Duration::from_millis(100).min(end - cluster.now));
        for node in cluster.running_nodes() {
            let members = cluster.engine(node).members();
            let addrs: BTreeSet<_> = members.iter().map(|member| member.addr).collect();
            assert_eq!(addrs.len(), members.len(), "node {node} at {:?} lists {members:?}", cluster.now);
        }
    }
}

/// Partitions the cluster temporarily. Returns how long the nodes take to find each other once the partition ends.
fn time_to_heal(cluster: &mut Cluster, parts: &[&[usize]], time: Duration) -> Duration {
    let (from, until) = (cluster.now, cluster.now + time);
    let pairs = (0..parts.len()).flat_map(|a| (a + 1..parts.len()).map(move |b| (a, b)));
    cluster.cuts =
        pairs.map(|(a, b)| Cut { from, until, a: parts[a].to_vec(), b: parts[b].to_vec(), one_way: false }).collect();
    run_and_check_addresses(cluster, time);
    // After a minute, every node has noticed which members it cannot reach.
    if time >= SECS(60) {
        for part in parts {
            assert!(cluster.see_each_other(part), "nodes {part:?} have wrong member lists after {time:?}");
        }
    }
    cluster.run_until_true("all nodes see each other again", SECS(30), Cluster::all_see_all)
}

const HALVES: &[&[usize]] = &[&[0, 1, 2], &[3, 4, 5]];
const ONE_OFF: &[&[usize]] = &[&[0, 1, 2, 3, 4], &[5]];
const THREE: &[&[usize]] = &[&[0], &[1, 2, 3], &[4, 5]];
const ALL_APART: &[&[usize]] = &[&[0], &[1], &[2], &[3], &[4], &[5]];

#[test]
fn members_find_each_other_soon_after_any_partition() {
    play_seeds("members_find_each_other_soon_after_any_partition", 10, |seed, trace| {
        for parts in [HALVES, ONE_OFF, THREE, ALL_APART] {
            let mut cluster = cluster(seed, trace, 6, 6, |_| {});
            for time in [2, 10, 120] {
                let took = time_to_heal(&mut cluster, parts, SECS(time));
                assert!(took <= SECS(5), "healing took {took:?} after a {time} s partition into {parts:?}");
                cluster.run_for(SECS(5));
            }
        }
    });
}

#[test]
fn long_partition_heals_at_the_next_discovery() {
    play_seeds("long_partition_heals_at_the_next_discovery", 10, |seed, trace| {
        for parts in [HALVES, ONE_OFF, THREE, ALL_APART] {
            let mut cluster = cluster(seed, trace, 6, 6, |config| config.forget_after = SECS(30));
            let took = time_to_heal(&mut cluster, parts, SECS(120));
            // The simulated discovery reports all addresses every ten seconds.
            assert!(took <= SECS(12), "healing took {took:?} after a partition into {parts:?}");
        }
    });
}

#[test]
fn run_of_a_crashed_node_is_forgotten_but_its_permits_are_not() {
    play_seeds("run_of_a_crashed_node_is_forgotten_but_its_permits_are_not", 5, |seed, trace| {
        let mut cluster = cluster(seed, trace, 3, 3, |config| {
            (config.forget_after, config.key_ttl, config.kept_runs) = (SECS(60), SECS(10), 0);
        });
        cluster.add_scope("slow", SLOW);
        assert!(cluster.spend(2, "slow", "key", 60_000));
        cluster.run_for(SECS(2));
        cluster.crash(2);
        cluster.run_for(SECS(120));
        for node in 0..2 {
            let stats = cluster.engine(node).stats();
            assert_eq!((stats.runs, stats.cells), (2, 0));
            assert!(cluster.remaining_in(node, "slow", "key") < 41_000);
        }
    });
}

#[test]
fn nodes_joining_together_sync_before_reporting_ready() {
    play_seeds("nodes_joining_together_sync_before_reporting_ready", 20, |seed, trace| {
        for (old, new) in [(1, 1), (2, 10), (5, 5)] {
            let mut cluster = cluster(seed, trace, old + new, old, |_| {});
            cluster.add_scope("slow", SLOW);
            assert!(cluster.spend(0, "slow", "key", 60_000));
            cluster.run_for(SECS(10));
            (old..old + new).for_each(|node| cluster.start(node));
            cluster.add_scope("slow", SLOW);
            let began = cluster.now;
            let mut ready = BTreeSet::new();
            while ready.len() < new {
                cluster.run_for(Duration::from_millis(1));
                let took = cluster.now - began;
                assert!(took < SECS(3), "{} of {new} are ready after {took:?}", ready.len());
                for node in cluster.serving().into_iter().filter(|node| *node >= old) {
                    if ready.insert(node) {
                        let left = cluster.remaining_in(node, "slow", "key");
                        assert!(
                            left <= 40_001,
                            "{old} + {new}: node {node} is ready after {took:?} with {left} permits left"
                        );
                    }
                }
            }
        }
    });
}

#[test]
fn new_cluster_is_ready_within_a_second() {
    play_seeds("new_cluster_is_ready_within_a_second", 20, |seed, trace| {
        let mut cluster = Cluster::new(seed, 8, QUOTA, Link::LAN, |_| {});
        cluster.trace = trace;
        (0..8).for_each(|node| cluster.start(node));
        let took = cluster.run_until_true("all are ready", SECS(3), |cluster| cluster.serving().len() == 8);
        assert!(took <= SECS(1), "{took:?}");
    });
}

#[test]
fn restarted_node_is_immediately_a_member_again() {
    play_seeds("restarted_node_is_immediately_a_member_again", 20, |seed, trace| {
        // Give all nodes the same name, to check that names need not be unique.
        let mut cluster = cluster(seed, trace, 5, 5, |config| config.name = NodeName::default());
        // Vary the downtime, so that the node restarts while its peers consider it alive, suspected or down. Test each
        // downtime after both a crash and a graceful shutdown.
        for (round, pause) in [0.0, 0.05, 1.0, 2.5, 4.0, 15.0, 90.0].into_iter().enumerate() {
            for leaves in [false, true] {
                let node = round % 5;
                if leaves {
                    cluster.leave(node);
                    let most = SECS(2);
                    let is_gone = |cluster: &Cluster| !cluster.running_nodes().contains(&node);
                    cluster.run_until_true("the node has left", most, is_gone);
                } else {
                    cluster.crash(node);
                }
                run_and_check_addresses(&mut cluster, Duration::from_secs_f64(pause));
                cluster.start(node);
                let what = format!("all see node {node}, which restarted after {pause} s, leaves={leaves}");
                cluster.run_until_true(&what, SECS(2), Cluster::all_see_all);
                run_and_check_addresses(&mut cluster, SECS(10));
                assert!(cluster.all_see_all(), "a member was lost after the restart of node {node}");
            }
        }
    });
}

#[test]
fn node_at_a_new_address_is_immediately_a_member() {
    play_seeds("node_at_a_new_address_is_immediately_a_member", 20, |seed, trace| {
        let mut cluster = cluster(seed, trace, 12, 5, |config| config.name = NodeName::default());
        for new in 5..12 {
            let old = new - 5;
            let before = cluster.engine(old).identity().run;
            cluster.crash(old);
            cluster.start(new);
            let running = cluster.running_nodes();
            cluster.run_until_true("all see the newcomer", SECS(2), |cluster| {
                let run = cluster.engine(new).identity().run;
                let sees = |node: &usize, run| cluster.engine(*node).members().iter().any(|member| member.run == run);
                running.iter().filter(|node| **node != new).all(|node| sees(node, run))
            });
            // The other nodes list the crashed node as a member until they declare it down.
            let took = cluster.run_until_true("the crashed node is down", SECS(20), Cluster::all_see_all);
            assert!(took > Duration::ZERO || running.len() < 2, "{before} was declared down without a probe");
        }
    });
}

#[test]
fn nodes_see_each_other_soon_after_all_have_restarted() {
    play_seeds("nodes_see_each_other_soon_after_all_have_restarted", 10, |seed, trace| {
        let mut cluster = cluster(seed, trace, 8, 8, |_| {});
        for _ in 0..10 {
            for node in 0..8 {
                cluster.crash(node);
                run_and_check_addresses(&mut cluster, Duration::from_millis(100));
                cluster.start(node);
                run_and_check_addresses(&mut cluster, Duration::from_millis(150));
            }
            cluster.run_until_true("all nodes see each other after all have restarted", SECS(5), Cluster::all_see_all);
        }
    });
}

#[test]
fn updates_and_membership_survive_a_one_way_link_failure() {
    play_seeds("updates_and_membership_survive_a_one_way_link_failure", 10, |seed, trace| {
        let mut cluster = cluster(seed, trace, 5, 5, |_| {});
        cluster.add_scope("slow", SLOW);
        let lost = cluster.members_lost;
        let (from, until) = (cluster.now, cluster.now + SECS(600));
        cluster.cuts = vec![Cut { from, until, a: vec![0], b: vec![1], one_way: true }];
        let (mut spent, mut longest) = (0, Duration::ZERO);
        while cluster.now < until {
            assert!(cluster.spend(0, "slow", "key", 10));
            spent += 10;
            let left = 100_000 - spent;
            let knows = |cluster: &Cluster| cluster.remaining_in(1, "slow", "key") == left;
            let took = cluster.run_until_true("the update reaches node 1 through other members", SECS(30), knows);
            longest = longest.max(took);
            cluster.run_for(SECS(20));
        }
        let lost = cluster.members_lost - lost;
        assert_eq!(lost, 0, "members were declared down; the slowest update took {longest:?}");
        assert!(cluster.all_see_all());
    });
}

/// Puts nodes 2, 4 and 5 into another cluster if they start after the first minute.
fn cluster_by_address_and_age(config: &mut EngineConfig) {
    let later = config.started > 60_000;
    if later && (config.advertise == addr_of(2) || config.advertise == addr_of(4) || config.advertise == addr_of(5)) {
        config.cluster = ClusterId::new("green");
    }
}

#[test]
fn clusters_stay_separate_if_an_address_moves_between_them() {
    play_seeds("clusters_stay_separate_if_an_address_moves_between_them", 20, |seed, trace| {
        // Vary the downtime of node 2 (in seconds), so that its address is reused while its old peers consider it
        // alive, suspected or down.
        for pause in [0, 3, 30] {
            let mut cluster = cluster(seed, trace, 6, 4, cluster_by_address_and_age);
            cluster.run_until(SECS(70));
            // A second cluster on the same network. Discovery in the second cluster also finds the addresses of the
            // first cluster.
            cluster.start(4);
            cluster.start(5);
            cluster.run_for(SECS(15));
            assert!(cluster.see_each_other(&[0, 1, 2, 3]) && cluster.see_each_other(&[4, 5]));
            cluster.add_scope("slow", SLOW);
            assert!(cluster.spend(0, "slow", "key", 10) && cluster.spend(4, "slow", "key", 1_000));
            cluster.crash(2);
            cluster.run_for(SECS(pause));
            cluster.start(2);
            cluster.add_scope("slow", SLOW);
            let moved = |cluster: &Cluster| cluster.see_each_other(&[2, 4, 5]);
            cluster.run_until_true("node 2 is a member of the other cluster", SECS(12), moved);
            let given_up = |cluster: &Cluster| cluster.see_each_other(&[0, 1, 3]);
            cluster.run_until_true("the old cluster of node 2 declares it down", SECS(20), given_up);
            assert!(cluster.spend(2, "slow", "key", 100));
            cluster.run_for(SECS(60));
            assert!(
                cluster.see_each_other(&[0, 1, 3]) && cluster.see_each_other(&[2, 4, 5]),
                "a node's member list does not match the cluster that it belongs to"
            );
            for (nodes, spent) in [([0, 1, 3], 10), ([2, 4, 5], 1_100)] {
                for node in nodes {
                    let (left, stats) = (cluster.remaining_in(node, "slow", "key"), cluster.engine(node).stats());
                    assert_eq!(left, 100_000 - spent, "node {node}, after {pause} s");
                    assert!(stats.drops.foreign_cluster > 0, "node {node} received nothing from the other cluster");
                    assert_eq!(stats.drops.total(), stats.drops.foreign_cluster, "node {node}: {:?}", stats.drops);
                }
            }
        }
    });
}

/// Shuts down three nodes in turn, under load. The remaining nodes must notice each departure quickly, and must not
/// miss any admission.
fn leave_under_load(seed: u64, trace: bool, link: Link) {
    let mut cluster = cluster(seed, trace, 5, 5, |_| {});
    cluster.link = link;
    cluster.add_scope("slow", SLOW);
    let mut spent = 0;
    for leaver in 0..3 {
        // A thousand requests per second at each node.
        let begin = cluster.now;
        let mut removed = None;
        while cluster.now < begin + SECS(4) {
            for node in cluster.running_nodes() {
                spent += u64::from(cluster.spend(node, "slow", "key", 1));
            }
            cluster.run_for(Duration::from_millis(1));
            if cluster.now >= begin + SECS(1) && cluster.serving().contains(&leaver) {
                cluster.leave(leaver);
            }
            if cluster.all_see_all() && !cluster.running_nodes().contains(&leaver) {
                removed = removed.or(Some(cluster.now - begin - SECS(1)));
            }
        }
        let removed = removed.expect("the others noticed that it left");
        assert!(removed <= SECS(2), "node {leaver} was still a member {removed:?} after it left");
        // Pause the load, so that anti-entropy can bring all nodes in sync.
        cluster.run_for(SECS(3));
        for node in cluster.running_nodes() {
            let (known, drops) =
                (100_000 - cluster.remaining_in(node, "slow", "key"), cluster.engine(node).stats().drops);
            assert_eq!(known, spent, "node {node} has a wrong number of spent permits: {drops:?}");
        }
    }
}

#[test]
fn node_leaving_under_load_publishes_all_its_permits() {
    let name = "node_leaving_under_load_publishes_all_its_permits";
    let in_order = Link { jitter: 0.0, ..Link::LAN };
    play_seeds(name, 20, |seed, trace| leave_under_load(seed, trace, in_order));
}

#[test]
fn node_leaving_under_load_tolerates_reordered_datagrams() {
    let name = "node_leaving_under_load_tolerates_reordered_datagrams";
    play_seeds(name, 20, |seed, trace| leave_under_load(seed, trace, Link::LAN));
}
