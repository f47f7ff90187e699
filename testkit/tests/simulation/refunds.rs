//! Refunds of permits.

use std::time::Duration;

use peerlimit::Quota;
use peerlimit_testkit::sim::{cluster::Cluster, network::Link, play_seeds};
use rand::{RngExt, SeedableRng, rngs::Xoshiro256PlusPlus};

const NODES: usize = 5;
/// A quota that refills so slowly that a test can compare exact counts.
const QUOTA: Quota = Quota::per_day(1000);

fn started(seed: u64, link: Link) -> Cluster {
    let mut cluster = Cluster::new(seed, NODES, QUOTA, link, |_| {});
    for node in 0..NODES {
        cluster.start(node);
    }
    cluster.run_for(Duration::from_secs(5));
    cluster
}

#[test]
fn refund_reaches_every_node_and_is_not_undone() {
    play_seeds("refund_reaches_every_node_and_is_not_undone", 50, |seed, _| {
        let mut cluster = started(seed, Link::LAN);
        let key = cluster.digest("key");
        for request in 0..500 {
            assert!(cluster.check(request % NODES, key));
            cluster.run_for(Duration::from_millis(1));
        }
        cluster.run_for(Duration::from_secs(1));
        // Node 1 refunds more permits than it has admitted itself.
        cluster.refund(1, key, 150);
        cluster.refund(2, key, 50);
        // Check repeatedly, because anti-entropy must not undo the refund by copying a peer's outdated bucket.
        for second in 1..=10 {
            cluster.run_for(Duration::from_secs(1));
            for node in 0..NODES {
                assert_eq!(cluster.remaining(node, key), 700, "seed {seed}: node {node} after {second} s");
            }
        }
    });
}

#[test]
fn refunded_requests_use_no_quota() {
    play_seeds("refunded_requests_use_no_quota", 20, |seed, _| {
        let mut cluster = started(seed, Link::LAN);
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let key = cluster.digest("key");
        // Send three times as many requests as the quota allows, and refund each request later. At any time, about 300
        // requests are admitted but not refunded yet.
        let mut open = Vec::new();
        for _ in 0..3000 {
            let node = rng.random_range(0..NODES);
            assert!(cluster.check(node, key), "seed {seed}: refused with {} refunds pending", open.len());
            open.push(node);
            if open.len() > 300 {
                let node = open.swap_remove(rng.random_range(0..open.len()));
                cluster.refund(node, key, 1);
            }
            cluster.run_for(Duration::from_millis(3));
        }
        for node in open {
            cluster.refund(node, key, 1);
        }
        cluster.run_for(Duration::from_secs(2));
        for node in 0..NODES {
            let left = cluster.remaining(node, key);
            assert!(left >= 995, "seed {seed}: node {node} has {left} permits left");
        }
    });
}

#[test]
fn lost_refund_is_recovered_by_anti_entropy() {
    play_seeds("lost_refund_is_recovered_by_anti_entropy", 50, |seed, _| {
        let mut cluster = started(seed, Link::LAN);
        let key = cluster.digest("key");
        for _ in 0..400 {
            assert!(cluster.check(0, key));
        }
        cluster.run_for(Duration::from_secs(1));
        // All datagrams are lost, but streams still work.
        cluster.link.loss = 1.0;
        cluster.refund(0, key, 100);
        cluster.run_for(Duration::from_millis(400));
        cluster.link.loss = 0.0;
        cluster.run_for(Duration::from_secs(8));
        for node in 0..NODES {
            assert_eq!(cluster.remaining(node, key), 700, "seed {seed}: node {node}");
        }
    });
}
