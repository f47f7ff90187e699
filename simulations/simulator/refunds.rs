//! Refunds of permits.

use std::{collections::BTreeMap, time::Duration};

use peerlimit::{Quota, Window};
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

/// Makes 100 reservations a second on one key for 40 s, and resets the key twice at once after 4 s, on the first and on
/// the last node. Returns each node's count.
fn counts_after_a_double_reset(seed: u64, nodes: usize) -> Vec<u64> {
    const MONTHLY: Quota = Quota::per_calendar(10_000_000, Window::Month);
    const TARGET: (&str, Option<&str>, &str) = ("paid", None, "ann");
    let mut cluster = Cluster::new(seed, nodes, MONTHLY, Link::LAN, |_| {});
    for node in 0..nodes {
        cluster.set_date(node, Duration::from_secs(1_800_000_000));
        cluster.start(node);
        cluster.create_scope(node, "paid", MONTHLY);
    }
    cluster.run_for(Duration::from_secs(6));
    assert!(cluster.decide_on(0, TARGET, 200_000).allowed);
    cluster.run_for(Duration::from_secs(3));

    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    let mut settlements = BTreeMap::<u64, Vec<_>>::new();
    for millis in (0..43_000).step_by(10) {
        if millis == 4_000 {
            for node in [0, nodes - 1] {
                cluster.on_terms(node, TARGET, |terms, now| _ = terms.refund(u64::MAX, || now));
            }
        }
        if millis < 40_000 {
            let node = usize::from(rng.random::<u16>()) % nodes;
            let admission = cluster.decide_on(node, TARGET, 500);
            assert!(admission.allowed, "seed {seed}");
            settlements.entry(millis + 10 * rng.random_range(50..300_u64)).or_default().push((node, admission));
        }
        for (node, admission) in settlements.remove(&millis).unwrap_or_default() {
            cluster.on_terms(node, TARGET, |terms, now| _ = terms.take_back(400, &admission, Duration::ZERO, || now));
        }
        cluster.run_for(Duration::from_millis(10));
    }
    cluster.run_for(Duration::from_secs(8));
    (0..nodes).map(|node| cluster.level_of(node, "paid", "ann").1.permits()).collect()
}

#[test]
fn double_reset_does_not_erase_later_requests() {
    // The second reset cancels the requests of a moment. Their number is random and has no bound, so the seeds are fixed.
    for seed in 0..3 {
        let alone = counts_after_a_double_reset(seed, 1)[0];
        // 3,600 later requests cost 100 each. The settlements of at most 300 earlier ones return 400 each.
        assert!((240_000..=360_000).contains(&alone), "seed {seed}: {alone}");
        for count in counts_after_a_double_reset(seed, 10) {
            assert!(count.abs_diff(alone) <= alone / 20, "seed {seed}: {count} instead of {alone}");
        }
    }
}
