//! A whole service from a seed: the guide's paid plan, streams, logins, vouchers and in-flight limit, in virtual time.
//!
//! | module | holds |
//! |---|---|
//! | `setup` | what a seed draws: the kind of limits, the timeouts, the wall clocks and the events |
//! | `app` | the routes of one node |
//! | `streams` | the route that sells tokens |
//! | `fleet` | the nodes behind a load balancer, and what the events do to them |
//! | `restarts` | the snapshots, and the events that stop all nodes |
//! | `clients` | obedient, impatient and abusive clients |
//! | `ledger` | the clients' answers, and what `docs/guarantees.md` allows |
//! | `bills` | the clients' counts, and what `docs/exceptions.md` excuses |

mod app;
mod bills;
mod clients;
mod fleet;
mod ledger;
mod restarts;
mod setup;
mod streams;

use std::time::Duration;

use rand::{RngExt as _, SeedableRng as _, rngs::Xoshiro256PlusPlus as Random};
use tokio::time::sleep;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::log::Log;

pub use setup::{Mode, Size};

use clients::Role;
use fleet::Fleet;
use ledger::Ledger;
use setup::{Event, Setup};

const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// Plays one seed, and panics if a promise is broken. Returns a hash of all answers, and of all bytes between nodes.
pub async fn play(seed: u64, size: Size) -> u64 {
    let log = Log::default();
    let _capturing = log.capture_thread_up_to(tracing::Level::WARN);
    let mut random = Random::seed_from_u64(seed);
    let setup = Setup::draw(seed, size, &mut random);
    let fleet = Fleet::start(&setup, random.random()).await;

    let events = tokio::spawn(fleet.clone().play_events(Random::from_rng(&mut random)));
    let mut running = Vec::new();
    let mut expulsions = Vec::new();
    let mut warnings = String::new();
    while !events.is_finished() {
        fleet.until_open().await;
        let visit = clients::visit(fleet.clone(), running.len() as u64, Random::from_rng(&mut random));
        running.push(tokio::spawn(visit));
        let start = fleet.now();
        sleep(millis(random.random_range(0..200))).await;
        let latest = log.take();
        if latest.contains("declared down by its peers") {
            expulsions.push(start..fleet.now());
        }
        warnings += &latest;
    }
    let ledger = Ledger { setup: &setup, incidents: events.await.expect("the events end") };
    let mut visits = Vec::new();
    for visit in running {
        visits.push(visit.await.expect("the visit ends"));
    }
    // Lets the last refunds and repairs arrive.
    sleep(millis(5_000)).await;

    let apps = fleet.apps();
    let mut faults: Vec<_> = expulsions.iter().filter_map(|time| ledger.judge_expulsion(time).err()).collect();
    faults.extend(visits.iter().filter_map(|visit| ledger.judge(visit, &apps).err()));
    for visit in visits.iter().filter(|visit| visit.role == Role::Reporter) {
        if !apps[visit.client as usize % apps.len()].has_all_slots(visit.client).await {
            faults.push(format!("a slot stays taken after {visit:?}"));
        }
    }
    if setup.skew.is_none() && setup.events.iter().all(|event| matches!(event, Event::Deploy | Event::Close)) {
        faults.extend((warnings + &log.take()).lines().map(|line| format!("a healthy cluster warns: {line}")));
    }
    let first = &faults[..faults.len().min(3)];
    assert!(faults.is_empty(), "seed {seed} has {} faults in {ledger:?}:\n{}", faults.len(), first.join("\n"));
    xxh3_64_with_seed(format!("{visits:?}").as_bytes(), fleet.network.fingerprint())
}
