//! Runs the swarm, which `peerlimit_testkit::swarm` describes.

use std::{collections::BTreeMap, sync::Mutex};

use peerlimit::gossip::RarePath;
use peerlimit_testkit::{
    sim::play_some_or_all,
    swarm::{Report, play},
};

/// The number of seeds that take about 30 s of CPU time.
const SEEDS: u64 = 160;
/// The number of seeds with `PEERLIMIT_ALL_SEEDS`.
const ALL_SEEDS: u64 = 2_000;

#[test]
fn every_node_ends_with_the_central_counts() {
    let reports = Mutex::new(BTreeMap::new());
    play_some_or_all("swarm", [SEEDS, ALL_SEEDS], |seed, trace| {
        let report = play(seed, trace);
        reports.lock().expect("no thread panics while it holds the lock").insert(seed, report);
    });
    let reports = reports.into_inner().expect("no thread panics while it holds the lock");
    println!("{}", reports.into_values().fold(Report::default(), Report::merge));
    println!("rare paths that this process has not reached: {:?}", RarePath::unreached().collect::<Vec<_>>());
}

#[test]
fn seeds_with_rare_situations_pass() {
    let situations = [
        (700_417, "a newcomer gets the sum of a window that its host has evicted"),
        (800_270, "an old snapshot lacks cells of a window that has ended"),
        (800_708, "a restored credit meets later admissions before its own"),
        (801_576, "a node closes while its refund waits for an admission"),
        (900_329, "a node restores a file without updates, whose runs the cluster has forgotten"),
        (900_352, "a founder of the cluster gets a refund from a peer that has been cut off since its start"),
        (930_074, "an owner crashes just after a strict refund"),
        (1_000_389, "an admission that a stop of all has lost returns in a file, after its refund"),
        (1_300_714, "a summed bucket refills while all nodes are stopped"),
        (1_301_705, "two nodes refund each other's admissions before either is published"),
        (1_400_782, "a node that started cut off meets a peer that is short of memory, and has replaced a reset"),
        (1_601_050, "a flood evicts a voucher while its owner's clock is in the next window"),
        (1_602_178, "a node refunds after it has joined a node that started without the counts"),
        (1_602_201, "after a crash, a later file brings permits that have refilled since"),
    ];
    for (seed, situation) in situations {
        println!("{situation}");
        play(seed, false);
    }
}

/// Without this, a printed seed would not repeat its failure, and equal fingerprints would prove nothing.
#[test]
fn a_seed_always_plays_the_same_way() {
    for seed in 0..3 {
        assert_eq!(play(seed, false).fingerprint, play(seed, false).fingerprint, "seed {seed}");
    }
}
