//! The swarm: all features and all faults together, in the manner of `TigerBeetle`'s simulator.
//!
//! A seed chooses the settings, and turns some features and faults off, so that the remaining ones meet more often. It
//! then writes a script of requests and faults. After the script, the network heals, and every node must have the
//! central count of every key. A count may differ only under a documented exception that the run has met
//! for that key, and only by the permits concerned.
//!
//! Two judges decide that, and a count must satisfy both. `spread` reads the nodes' logs, so it knows which updates a
//! fault has hit. `losses` trusts no node, but cannot judge [extreme](Setup::extreme) settings.
//!
//! | module | holds |
//! |---|---|
//! | `setup` | the settings, features and kinds of faults of a seed |
//! | `script` | the steps of a seed |
//! | `world` | the cluster that performs the steps, and the final checks |
//! | `clients` | requests, reservations, resets, rules and bans |
//! | `faults` | faults, deploys and the recovery |
//! | `restarts` | snapshots, and stops of all nodes |
//! | `vouchers`, `slots` | the clients of an exact scope, and those of an in-flight limit |
//! | `refills` | the clients of a mostly local quota that refills in a second or a minute |
//! | `sums` | the clients of quotas per minute, whose keys are summed |
//! | `sliding` | the client of a sliding window |
//! | `neighbours` | busy limits in further scopes, and the delivery time of each admission |
//! | `problems` | what nodes report in a healthy cluster, during a partition, and after the recovery |
//! | `ledger` | the central counts, and the exceptions |
//! | `spread` | which process has received which update |
//! | `losses` | what the script's faults can have lost |
//! | `shrink` | the search for a short script that still fails |

mod clients;
mod faults;
mod ledger;
mod losses;
mod neighbours;
mod problems;
mod refills;
mod restarts;
mod script;
mod setup;
mod shrink;
mod sliding;
mod slots;
mod spread;
mod sums;
mod vouchers;
mod world;

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

pub use script::ClockStep;
pub use setup::Setup;
pub use sliding::WrongClocks;
pub use world::Report;
use world::World;

const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Runs one seed. The first seed that fails panics with its settings and with the shortest failing script that was found.
pub fn play(setup: Setup, trace: bool) -> Report {
    let seed = setup.seed;
    let steps = script::write(&setup);
    World::play(&setup, &steps, None).unwrap_or_else(|failure| {
        // A broken build fails with many seeds, and shrinking takes hundreds of runs.
        println!("{setup:?}");
        static HAS_FAILED: AtomicBool = AtomicBool::new(false);
        assert!(!HAS_FAILED.swap(true, Relaxed), "seed {seed}: {failure}");
        let (steps, failure) = shrink::shrink(&setup, steps, failure);
        if trace {
            let _same_failure = World::play(&setup, &steps, Some(&failure));
        }
        let steps: String = steps.iter().map(|step| format!("{step}\n")).collect();
        panic!("seed {seed}: {failure}\n{setup:?}\n{steps}");
    })
}
