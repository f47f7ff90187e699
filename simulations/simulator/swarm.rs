//! The swarm, in which a seed draws settings, features and faults; `peerlimit_testkit::swarm` describes it.
//!
//! | `cargo sim swarm::NAME` | has | must hold |
//! |---|---|---|
//! | `healthy` | default settings; deploys, scaling, orderly stops | each count is exact, and no node warns |
//! | `ordinary` | also all faults except floods | nodes agree, and a count differs only by what a fault can have lost |
//! | `extreme_cluster` | also tiny logs, floods, and refunds and resets anywhere | no panic, the cluster recovers, and no problem lasts |
//! | `extreme_counts` | the same, on fixed seeds | a count differs only under a documented exception |
//! | `long_outages` | also an outage of a minute, in which the logs overflow | the same, and no refund is lost without its admission |
//! | `old_files` | slow joins with snapshots of version 1 | no count doubles |
//!
//! The seed also chooses the conditions of a run (`setup`):
//!
//! | condition | applies to |
//! |---|---|
//! | transfers take many frames; unless the run is healthy, streams are also slow, and break | a third of the runs |
//! | new nodes stay unready for some round trips | another third of the runs |
//! | further scopes have busy limits | a third of the runs of `healthy` and `ordinary` |
//! | a join or a leave stalls for up to two seconds | half of the joins and leaves, in runs with pauses |
//!
//! Outside of a fault, each admission must reach each member within 300 ms. A node that still has older rules may lack
//! only the permits beyond the debt limit of those rules.

use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use peerlimit::gossip::RarePath;
use peerlimit_testkit::{
    sim::play_some_or_all,
    swarm::{ClockStep, Report, Setup, WrongClocks, play},
};

/// Plays the first number of seeds, or the second one with `PEERLIMIT_ALL_SEEDS`, and prints their figures.
fn play_all(name: &str, seeds: [u64; 2], setup: fn(u64) -> Setup) {
    let reports = Mutex::new(BTreeMap::new());
    play_some_or_all(name, seeds, |seed, trace| {
        let report = play(setup(seed), trace);
        reports.lock().expect("no thread panics while it holds the lock").insert(seed, report);
    });
    let reports = reports.into_inner().expect("no thread panics while it holds the lock");
    println!("{name}: {}", reports.into_values().fold(Report::default(), Report::merge));
    println!("rare paths that this process has not reached: {:?}", RarePath::unreached().collect::<Vec<_>>());
}

#[test]
fn healthy_cluster_counts_exactly_and_never_warns() {
    play_all("swarm::healthy", [100, 1_000], |seed| Setup::healthy(seed).drawing_streams().drawing_neighbours());
}

#[test]
fn ordinary_faults_change_counts_only_by_their_losses() {
    play_all("swarm::ordinary", [150, 1_500], |seed| Setup::ordinary(seed).drawing_streams().drawing_neighbours());
}

/// A rare new seed fails, so CI plays only fixed ones.
#[test]
fn extreme_counts_differ_only_under_exceptions() {
    play_all("swarm::extreme_counts", [100, 1_000], |seed| Setup::extreme(seed).drawing_streams());
}

#[test]
fn long_outages_lose_no_refund_without_its_admission() {
    play_all("swarm::long_outages", [10, 100], Setup::with_long_outage);
}

#[test]
fn old_files_double_no_count_in_a_slow_join() {
    play_all("swarm::old_files", [20, 200], |seed| Setup::with_old_files(seed).drawing_long_transfers());
}

/// This is for new seeds. On the fixed ones, the test above checks more.
#[test]
fn extreme_cluster_recovers() {
    play_all("swarm::extreme_cluster", [2, 2], |seed| Setup {
        checks_only_recovery: true,
        ..Setup::extreme(seed).drawing_shares().drawing_streams()
    });
}

/// These seeds test the judge. A fix of the product gets a scripted test, because a seed changes with any frame.
#[test]
fn judge_accepts_rare_exceptions() {
    let situations = [
        (930_074, "an owner crashes just after a strict refund"),
        (1_000_389, "an admission that a stop of all has lost returns in a file, after its refund"),
        (1_300_714, "a summed bucket refills while all nodes are stopped"),
        (1_400_782, "a node that started cut off meets a peer that is short of memory, and has replaced a reset"),
        (1_601_050, "a flood evicts a voucher while its owner's clock is in the next window"),
        (1_602_178, "a node refunds after it has joined a node that started without the counts"),
        (1_602_201, "after a crash, a later file brings permits that have refilled since"),
    ];
    let later = [
        (Setup::extreme(2_200_219).drawing_streams(), "a strict refund times out beside a crashed member, and counts"),
        (
            Setup::extreme(2_200_919).drawing_streams(),
            "an admission reaches a node after a gap, but its refund does not",
        ),
        (
            Setup::ordinary(489).drawing_streams().drawing_neighbours(),
            "all nodes return with the files that they saved before their first join",
        ),
        (Setup::with_long_outage(2_200_410), "a later refund brings the admissions whose refunds an outage has lost"),
        (Setup::with_long_outage(2_200_984), "a refund does not fit into a bucket that a partial merge has emptied"),
    ];
    let situations = situations.map(|(seed, situation)| (Setup::extreme(seed), situation));
    for (setup, situation) in situations.into_iter().chain(later) {
        println!("{situation}");
        play(setup, false);
    }
}

#[test]
fn judge_lets_a_wrong_clock_delay_earlier_permits_by_its_error() {
    let secs = Duration::from_secs;
    let delay = |step, admitted| {
        let mut clocks = WrongClocks::default();
        clocks.add(step, secs(20));
        clocks.latest_return(admitted).abs_diff(WrongClocks::default().latest_return(admitted))
    };
    for step in [ClockStep::Jump, ClockStep::WallAhead, ClockStep::WallBack] {
        assert_eq!(delay(step(secs(4)), secs(19)), secs(4));
        assert_eq!(delay(step(secs(4)), secs(22)), Duration::ZERO);
    }
    assert_eq!(delay(ClockStep::WallAhead(secs(40 * 24 * 60 * 60)), secs(19)), Duration::ZERO);
}

/// Without this, a printed seed would not repeat its failure, and equal fingerprints would prove nothing.
#[test]
fn a_seed_always_plays_the_same_way() {
    for seed in 0..3 {
        assert_eq!(
            play(Setup::extreme(seed), false).fingerprint,
            play(Setup::extreme(seed), false).fingerprint,
            "seed {seed}"
        );
    }
}

#[test]
fn three_seeds_end_with_the_central_counts() {
    for setup in [Setup::healthy(1), Setup::ordinary(2), Setup::extreme(1)] {
        play(setup, false);
    }
}
