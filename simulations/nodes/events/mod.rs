//! What a deploy, a crash, a pause and a cut cost each kind of scope.

mod aimed;
mod engines;
mod limiters;
mod load;
mod queued;
mod service;
mod settlements;
mod table;

use std::{sync::Mutex, time::Duration};

use peerlimit_testkit::sim::play_some_or_all;

use aimed::{Aim, Shape, Target};
use engines::Engines;
use limiters::Limiters;
use load::{Bills, Event, bills, bursts, distance_from_a_change};
use service::{Case, KEYS, Kind, QUOTA, Service as _, millis};

const KINDS: [Kind; 4] = [Kind::Ordinary, Kind::MostlyLocal, Kind::Exact, Kind::FailClosed];
const LAN: Duration = millis(1);

/// Asserts that each burst at a target gets exactly its quota, and that no honest request is refused.
fn assert_exact(name: &str, kind: Kind, target: Target) {
    play_some_or_all(name, [1, 10], |seed, _| {
        for (nodes, delay) in [(3, LAN), (10, LAN), (3, LAN * 20), (10, LAN * 20)] {
            for (shape, is_busy) in
                [(Shape::Burst, false), (Shape::Batch, false), (Shape::Burst, true), (Shape::Batch, true)]
            {
                let (case, aim) = (Case { nodes, delay, ..Case::of(kind) }, Aim { target, shape, is_busy });
                for hit in aim.hits::<Engines>(case, 4 * seed..4 * seed + 4) {
                    assert_eq!((hit.admitted, hit.honest_refusals), (QUOTA, 0), "{case:?}, {aim:?}");
                }
            }
        }
    });
}

#[test]
fn burst_gets_its_quota_beside_a_dead_owner() {
    assert_exact("events::burst_gets_its_quota_beside", Kind::Exact, Target::DeadOwner);
}

#[test]
fn mostly_local_burst_gets_its_quota_beside_a_dead_owner() {
    assert_exact("events::mostly_local_burst", Kind::MostlyLocal, Target::DeadOwner);
}

#[test]
fn burst_gets_its_quota_after_a_join_through_one_seed() {
    assert_exact("events::burst_gets_its_quota_after", Kind::Exact, Target::AfterJoinBySeed);
}

/// The former owner's last admissions must count on the newcomer as soon as they arrive. A round trip has 50 requests.
#[test]
fn burst_in_a_join_gets_no_more_than_the_requests_of_a_round_trip() {
    let seeds = peerlimit_testkit::sim::env_number("PEERLIMIT_SEEDS").unwrap_or(30);
    for (kind, most) in [(Kind::Exact, QUOTA + 50), (Kind::MostlyLocal, QUOTA + 15)] {
        let aim = Aim { target: Target::Join, shape: Shape::Burst, is_busy: false };
        let admitted: Vec<_> = aim.hits::<Limiters>(Case::of(kind), 0..seeds).map(|hit| hit.admitted).collect();
        assert!(admitted.iter().all(|permits| (QUOTA..=most).contains(permits)), "{kind:?}: {admitted:?}");
    }
}

#[test]
fn dead_owner_costs_one_wait_and_shows_in_the_counter_of_timeouts() {
    let aim = Aim { target: Target::DeadOwner, shape: Shape::Batch, is_busy: false };
    for kind in [Kind::Exact, Kind::MostlyLocal] {
        for hit in aim.hits::<Engines>(Case::of(kind), 0..3) {
            assert!(hit.longest_wait < millis(270) && hit.owner_timeouts == 4, "{kind:?}: {hit:?}");
        }
    }
}

#[test]
fn lone_requests_bypass_no_owner_on_a_lossy_or_slow_network() {
    for (loss, delay, timeout, requests) in [(0.1, 1, 500, 5_000), (0.1, 1, 50, 5_000), (0.0, 15, 50, 100)] {
        let case = Case { delay: millis(delay), timeout: millis(timeout), ..Case::of(Kind::Exact) };
        let mut service = Engines::start(case, 0, "1000000 per calendar month");
        service.cluster.link.loss = loss;
        for key in KEYS.iter().cycle().take(requests) {
            service.request(&[0], key, 1);
            while !service.cluster.pending.is_empty() {
                service.cluster.run_for(millis(5));
            }
        }
        assert_eq!((service.owner_timeouts(), service.cluster.traffic.withdrawals), (0, 0), "{case:?}");
    }
}

#[test]
fn rolling_deploy_leaves_every_bill_right() {
    play_some_or_all("events::rolling_deploy_leaves", [2, 100], |seed, _| {
        for (kind, delay) in KINDS.into_iter().flat_map(|kind| [(kind, LAN), (kind, LAN * 20)]) {
            let case = Case { delay, ..Case::of(kind) };
            assert_eq!(bills::<Engines>(case, Event::Deploy, seed), Bills::default(), "{case:?}, seed {seed}");
        }
    });
}

/// While a node joins or leaves, its keys have two owners for about a round trip.
#[test]
fn few_bursts_exceed_their_quota_in_a_rolling_deploy() {
    // The bursts that may get too much among 10,000, at a delay of 1 and of 20 ms. Any change of a frame draws other
    // runs. In a mostly local scope, their means are 2 and 12, with standard deviations of 1.3 and 3.5. In an exact
    // scope at 1 ms, the mean of 4 is so near the bound that the sample must be larger.
    for (kind, bounds) in [(Kind::MostlyLocal, [6, 23]), (Kind::Exact, [5, 33]), (Kind::FailClosed, [0, 0])] {
        for (delay, bound) in [LAN, LAN * 20].into_iter().zip(bounds) {
            let (case, all) = (Case { delay, ..Case::of(kind) }, Mutex::new(Vec::new()));
            let seeds = if kind == Kind::Exact && delay == LAN { 800 } else { 100 };
            play_some_or_all("events::few_bursts", [2, seeds], |seed, _| {
                let run = bursts::<Engines>(case, Event::Deploy, seed);
                assert_eq!(run.timeouts, 0, "{case:?}, seed {seed}");
                // A join takes several round trips before the keys change their owner.
                for (start, _) in run.starts.iter().zip(&run.admitted).filter(|(_, admitted)| **admitted > QUOTA) {
                    assert!(distance_from_a_change(*start) <= 20 * delay, "{case:?}, seed {seed}, at {start} ms");
                }
                all.lock().expect("no thread panics while it holds the lock").extend(run.admitted);
            });
            let all = all.into_inner().expect("no thread panics while it holds the lock");
            let (least, most) = (all.iter().min().expect("a burst"), all.iter().max().expect("a burst"));
            let over = all.iter().filter(|admitted| **admitted > QUOTA).count();
            println!("{case:?}: {over} of {} bursts get too much, up to {most}", all.len());
            assert!(over <= (all.len() * bound).div_ceil(10_000) && *least == QUOTA, "{case:?}");
        }
    }
}
