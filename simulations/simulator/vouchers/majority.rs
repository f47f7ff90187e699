//! Partitions under `PartitionPolicy::Majority`.

use std::ops::Range;

use peerlimit::{ExactStatus, PartitionPolicy, gossip::EngineConfig};
use peerlimit_testkit::sim::network::{Cut, Link};
use rand::{RngExt as _, seq::SliceRandom as _};

use super::{
    ADDRESSES, Shop,
    faults::{is_seamless, rolling_deploy},
    millis, play, secs,
};

fn majority(config: &mut EngineConfig) {
    config.on_partition = PartitionPolicy::Majority;
}

impl Shop {
    /// Returns how many of the requests that `nodes` get in the next second are admitted, and how many time out.
    fn probe(&mut self, nodes: Range<usize>) -> (usize, usize) {
        let before = self.cluster.requests.len();
        self.sell(secs(1));
        let requests = self.cluster.requests[before..].iter().filter(|request| nodes.contains(&request.node));
        (requests.clone().filter(|of| of.allowed).count(), requests.filter(|of| of.timed_out).count())
    }

    fn assert_decides(&mut self, nodes: Range<usize>) {
        let (admitted, timed_out) = self.probe(nodes.clone());
        assert!(admitted > 20 && timed_out <= 1, "{nodes:?}: {admitted} admitted, {timed_out} timed out");
    }

    fn assert_refuses(&mut self, nodes: Range<usize>) {
        let (admitted, timed_out) = self.probe(nodes.clone());
        assert!(admitted == 0 && timed_out > 20, "{nodes:?}: {admitted} admitted, {timed_out} timed out");
        for node in nodes {
            assert_eq!(self.cluster.engine(node).stats().exact, ExactStatus::NoMajority, "node {node}");
        }
    }
}

#[test]
fn no_voucher_passes_twice_in_a_partition() {
    let run = |seed: u64, link| {
        let (size, minority) = [(5, 2), (3, 1), (7, 3)][seed as usize % 3];
        let mut shop = Shop::open(seed, size, link, 1, majority);
        shop.sell(millis(997));
        let one_way = seed % 4 == 3;
        let cut = Cut::between(7, 30, (0..minority).chain(size..ADDRESSES), minority..size);
        shop.cluster.cuts.push(Cut { one_way, ..cut });
        shop.rush();
        shop.sell(secs(8));
        // New nodes do not give the smaller part a majority.
        (0..seed % 2 * 4).for_each(|_| _ = shop.add_node());
        shop.cluster.run_for(secs(10));
        shop.assert_refuses(0..minority);
        shop.assert_decides(minority..size);
        shop.sell(secs(6));
        shop.close()
    };
    play("no_voucher_passes_twice_in_a_partition", run, |figures| figures.repeated.is_empty());
}

/// Each cut lasts from less than the detection time to far longer. Some cuts follow each other at once.
#[test]
fn no_voucher_passes_twice_in_random_partitions() {
    let run = |seed, link| {
        let mut shop = Shop::open(seed, 5, link, 1, majority);
        let mut nodes = [0, 1, 2, 3, 4];
        for _ in 0..3 {
            let rng = &mut shop.cluster.rng;
            nodes.shuffle(rng);
            let (a, b) = nodes.split_at(rng.random_range(1..=2));
            let (length, calm) = (millis(rng.random_range(300..9_000)), millis(rng.random_range(0..3) * 1_000));
            let (from, one_way) = (shop.cluster.now + millis(500), rng.random_bool(0.25));
            shop.cluster.cuts.push(Cut { from, until: from + length, a: a.to_vec(), b: b.to_vec(), one_way });
            shop.sell(millis(500) + length + calm);
        }
        shop.close()
    };
    play("no_voucher_passes_twice_in_random_partitions", run, |figures| figures.repeated.is_empty());
}

#[test]
fn cut_before_the_first_request_repeats_nothing() {
    let mut shop = Shop::open(1, 3, Link::LAN, 1, majority);
    // The smaller part must not give in after any time.
    shop.cluster.cuts.push(Cut::between(6, 700, [0], 1..3));
    for wait in [secs(10), secs(660)] {
        shop.cluster.run_for(wait);
        shop.assert_refuses(0..1);
        shop.assert_decides(1..3);
    }
    assert_eq!(shop.close().repeated, [std::time::Duration::ZERO; 0]);
}

#[test]
fn nodes_that_start_in_a_minority_do_not_decide() {
    let mut shop = Shop::open(1, 3, Link::LAN, 1, majority);
    shop.cluster.cuts.push(Cut::between(6, 30, 0..3, 3..5));
    (0..2).for_each(|_| _ = shop.add_node());
    shop.cluster.run_for(secs(5));
    shop.assert_refuses(3..5);
    shop.assert_decides(0..3);
    assert_eq!(shop.close().repeated, [std::time::Duration::ZERO; 0]);
}

#[test]
fn rolling_deploy_keeps_the_majority() {
    play("rolling_deploy_keeps_the_majority", |seed, link| rolling_deploy(seed, link, majority), is_seamless);
}

#[test]
fn last_node_decides_after_the_others_have_closed() {
    let mut shop = Shop::open(1, 3, Link::LAN, 1, majority);
    shop.sell(secs(1));
    (0..2).for_each(|node| shop.cluster.leave(node));
    shop.cluster.run_for(secs(10));
    shop.assert_decides(2..3);
    assert_eq!(shop.close().repeated, [std::time::Duration::ZERO; 0]);
}

#[test]
fn one_of_two_nodes_waits_until_the_other_has_restarted() {
    let mut shop = Shop::open(1, 2, Link::LAN, 1, majority);
    shop.sell(secs(1));
    shop.cluster.crash(1);
    shop.cluster.run_for(secs(10));
    shop.assert_refuses(0..1);
    shop.cluster.start(1);
    shop.cluster.run_for(secs(1));
    shop.assert_decides(0..2);
    assert_eq!(shop.close().repeated, [std::time::Duration::ZERO; 0]);
}

#[test]
fn replacing_the_survivor_of_a_mass_crash_keeps_the_counts() {
    let mut shop = Shop::open(1, 3, Link::LAN, 1, majority);
    shop.sell(secs(1));
    shop.cluster.run_for(millis(100));
    (1..3).for_each(|node| shop.cluster.crash(node));
    shop.cluster.run_for(secs(10));
    (0..2).for_each(|_| _ = shop.add_node());
    shop.cluster.run_for(secs(3));
    shop.assert_refuses(3..5);
    shop.cluster.leave(0);
    shop.cluster.run_for(secs(1));
    shop.assert_decides(3..5);
    assert_eq!(shop.close().repeated, [std::time::Duration::ZERO; 0]);
}

#[test]
fn minority_rejoins_after_the_majority_was_replaced() {
    let mut shop = Shop::open(1, 3, Link::LAN, 1, majority);
    shop.cluster.cuts.push(Cut::between(6, 120, [0], 1..ADDRESSES));
    for old in 1..3 {
        shop.cluster.run_for(secs(10));
        shop.add_node();
        shop.sell(secs(1));
        shop.cluster.leave(old);
    }
    shop.cluster.run_until(secs(135));
    shop.assert_decides(0..5);
    assert_eq!(shop.cluster.engine(0).stats().exact, ExactStatus::Normal);
    assert_eq!(shop.close().repeated, [std::time::Duration::ZERO; 0]);
}
