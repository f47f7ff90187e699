//! Deploys, pauses and crashes.

use std::time::Duration;

use peerlimit::{ExactStatus, PartitionPolicy, crdt::RunId, gossip::EngineConfig};
use peerlimit_testkit::sim::network::{Cut, Link};
use rand::{RngExt as _, seq::IndexedRandom as _};

use super::{ADDRESSES, Figures, Shop, millis, owner_among, play, secs, size};

pub fn is_seamless(figures: &Figures) -> bool {
    figures.repeated.is_empty()
        && figures.timed_out * 1_000 <= figures.requests
        && figures.lost * 1_000 <= figures.permits
}

/// Replaces all nodes, one every two seconds. Some old nodes leave just as their successors join.
pub fn rolling_deploy(seed: u64, link: Link, tune: fn(&mut EngineConfig)) -> Figures {
    let mut shop = Shop::open(seed, size(seed), link, 1 + seed % 2 * 2, tune);
    shop.sell(secs(2));
    for old in 0..size(seed) {
        shop.add_node();
        let most = if seed.is_multiple_of(3) { 30 } else { 1_500 };
        let overlap = millis(shop.cluster.rng.random_range(0..most));
        shop.sell(overlap);
        shop.cluster.leave(old);
        shop.sell(secs(2) - overlap);
    }
    shop.sell(secs(2));
    shop.close()
}

#[test]
fn rolling_deploy_is_seamless() {
    play("rolling_deploy_is_seamless", |seed, link| rolling_deploy(seed, link, |_| {}), is_seamless);
}

#[test]
fn replacing_all_nodes_at_once_is_seamless() {
    let run = |seed, link| {
        let mut shop = Shop::open(seed, size(seed), link, 1, |_| {});
        shop.sell(secs(3));
        (0..size(seed)).for_each(|_| _ = shop.add_node());
        shop.sell(secs(5));
        (0..size(seed)).for_each(|old| shop.cluster.leave(old));
        shop.sell(secs(4));
        shop.close()
    };
    play("replacing_all_nodes_at_once_is_seamless", run, is_seamless);
}

#[test]
fn no_voucher_passes_twice_if_nodes_are_dropped_in_a_rush() {
    let run = |seed, link| {
        let mut shop = Shop::open(seed, 6, link, 1, |_| {});
        for node in 0..5 {
            shop.sell(secs(2));
            shop.rush();
            shop.cluster.drop_limiter(node);
            shop.rush();
        }
        shop.close()
    };
    play("no_voucher_passes_twice_if_nodes_are_dropped_in_a_rush", run, |figures| figures.repeated.is_empty());
}

#[test]
fn no_voucher_passes_twice_if_nodes_close_in_a_rush() {
    let run = |seed, link| {
        let mut shop = Shop::open(seed, 6, link, 1, |_| {});
        for closing in [0..1, 1..4, 4..5] {
            shop.sell(secs(1));
            shop.rush();
            closing.clone().for_each(|node| shop.cluster.leave(node));
            // Requests still reach a node that is closing.
            let (before, node) = (shop.cluster.requests.len(), closing.start);
            shop.cluster.request(node, "after close");
            assert!(shop.cluster.requests[before..].iter().any(|of| of.key == "after close" && !of.allowed));
            shop.rush();
        }
        shop.close()
    };
    play("no_voucher_passes_twice_if_nodes_close_in_a_rush", run, |figures| figures.repeated.is_empty());
}

#[test]
fn no_voucher_passes_twice_after_a_pause() {
    let run = |seed, link| {
        let mut shop = Shop::open(seed, size(seed), link, 1, |_| {});
        let lengths = [millis(500), millis(shop.cluster.rng.random_range(3_000..6_000)), secs(9)];
        for (turn, length) in lengths.into_iter().enumerate() {
            shop.sell(secs(1));
            shop.rush();
            shop.cluster.freeze(turn % size(seed));
            shop.sell(length);
            shop.cluster.thaw(turn % size(seed));
            shop.rush();
            // The next pause must not find the cluster in parts.
            while !shop.cluster.all_see_all() {
                shop.sell(millis(100));
            }
        }
        shop.close()
    };
    // Only requests that were in flight when a pause began can be lost.
    play("no_voucher_passes_twice_after_a_pause", run, |figures| figures.repeated.is_empty() && figures.lost <= 60);
}

#[test]
fn restarted_seed_waits_for_the_members_that_it_does_not_know() {
    let run = |seed: u64, link| {
        let tunes: [fn(&mut EngineConfig); 2] = [|_| {}, |config| config.on_partition = PartitionPolicy::Majority];
        let mut shop = Shop::open(seed, 3, link, 1, tunes[seed as usize / 2 % 2]);
        shop.cluster.seeds = vec![0];
        shop.sell(secs(5));
        if seed.is_multiple_of(2) {
            shop.cluster.leave(0);
        } else {
            shop.cluster.crash(0);
        }
        shop.sell(millis(2_200));
        shop.cluster.start(0);
        shop.sell(secs(3));
        shop.close()
    };
    play("restarted_seed_waits_for_the_members_that_it_does_not_know", run, |figures| figures.repeated.is_empty());
}

#[test]
fn crash_blocks_only_the_keys_of_that_owner() {
    let run = |seed, link: Link| {
        let mut shop = Shop::open(seed, size(seed), link, 1 + seed % 2 * 2, |_| {});
        shop.sell(secs(1));
        shop.rush();
        let runs: Vec<RunId> = (0..size(seed)).map(|node| shop.cluster.engine(node).identity().run).collect();
        shop.cluster.crash(0);
        while !shop.cluster.all_see_all() {
            shop.sell(millis(20));
        }
        let detected = shop.cluster.now;
        shop.sell(secs(2));
        let timed_out = shop.cluster.requests.iter().filter(|request| request.timed_out);
        assert!(timed_out.clone().count() > 100, "the owner must not be bypassed");
        let unexplained = timed_out.filter(|request| {
            let owner = owner_among(&runs, shop.cluster.exact_digest(request.key));
            owner != runs.first() || request.decided > detected + secs(1)
        });
        // With 10 % loss, all eight attempts fail for about one request in 600,000.
        let unexplained: Vec<_> = unexplained.collect();
        assert!(unexplained.len() <= usize::from(link.loss > 0.0), "seed {seed}: {unexplained:?}");
        shop.close()
    };
    play("crash_blocks_only_the_keys_of_that_owner", run, |figures| figures.repeated.is_empty());
}

/// Starts, closes, kills, stops or continues a random node. At least three nodes keep serving.
pub fn random_fault(shop: &mut Shop, frozen: &mut Option<usize>) {
    let serving = shop.cluster.serving();
    let victim = serving.choose(&mut shop.cluster.rng).copied().filter(|_| serving.len() > 3);
    match shop.cluster.rng.random_range(0..10) {
        0 => frozen.take().into_iter().for_each(|node| shop.cluster.thaw(node)),
        1..=4 if shop.next_address < ADDRESSES => _ = shop.add_node(),
        5 | 6 => victim.into_iter().for_each(|node| shop.cluster.leave(node)),
        7 => victim.into_iter().for_each(|node| shop.cluster.crash(node)),
        8 | 9 if frozen.is_none() => *frozen = victim.inspect(|node| shop.cluster.freeze(*node)),
        _ => {}
    }
}

#[test]
fn no_voucher_passes_twice_under_random_faults() {
    let run = |seed, link| {
        let (mut shop, mut frozen) = (Shop::open(seed, 5, link, 1, |_| {}), None);
        for _ in 0..34 {
            shop.sell(millis(500));
            random_fault(&mut shop, &mut frozen);
        }
        frozen.into_iter().for_each(|node| shop.cluster.thaw(node));
        shop.sell(secs(3));
        shop.close()
    };
    let check = |figures: &Figures| figures.repeated.is_empty() && figures.lost <= 10;
    play("no_voucher_passes_twice_under_random_faults", run, check);
}

#[test]
fn hand_over_that_a_broken_link_holds_up_is_reported() {
    let mut shop = Shop::open(1, 4, Link::LAN, 1, |_| {});
    shop.sell(secs(1));
    shop.cluster.cuts.push(Cut::between(7, 25, [0], [1]));
    shop.cluster.leave(3);
    let status = |shop: &Shop| [0, 1, 2].map(|node| shop.cluster.engine(node).stats().exact);
    shop.sell(Duration::from_secs(15));
    assert_eq!(status(&shop), [ExactStatus::Stalled, ExactStatus::Stalled, ExactStatus::Normal]);
    shop.sell(secs(4));
    assert_eq!(status(&shop), [ExactStatus::Normal; 3]);
    assert_eq!(shop.close().repeated, [Duration::ZERO; 0]);
}

#[test]
fn thirty_nodes_hand_over_their_keys() {
    let mut shop = Shop::open(1, 30, Link::LAN, 1, |_| {});
    shop.sell(secs(1));
    let before = shop.cluster.requests.len();
    shop.add_node();
    shop.sell(secs(1));
    shop.cluster.leave(0);
    shop.sell(secs(1));
    assert_eq!(shop.cluster.requests[before..].iter().filter(|request| request.timed_out).count(), 0);
    assert_eq!(shop.close().repeated, [Duration::ZERO; 0]);
}
