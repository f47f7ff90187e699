//! A deterministic simulator of whole clusters.
//!
//! It runs the gossip engines and bucket tables of many nodes in one thread, in virtual time and over a faulty virtual
//! network. One central bucket, the oracle, gets the same requests. Tests compare the cluster with this bucket.
//!
//! All randomness comes from one seed. A failing scenario prints the seed that repeats the failure.
//!
//! | environment variable | effect |
//! |---|---|
//! | `PEERLIMIT_ALL_SEEDS=1` | runs all seeds that a test asks for, as `.ci/run --all` does; without it, at most a fifth |
//! | `PEERLIMIT_SEEDS=1000` | runs each scenario with that many seeds |
//! | `PEERLIMIT_FIRST_SEED=5000` | begins with that seed instead of 0 |
//! | `PEERLIMIT_SEED=81` | runs only that seed and traces it; select one test, and pass `--nocapture` |
//! | `PEERLIMIT_SHRINK_RUNS=0` | prints a failing script of the swarm as it is, instead of searching for a shorter one |
//! | `RUST_LOG=peerlimit=trace` | together with `PEERLIMIT_SEED`: prints the logs of the engines |
//!
//! | module | holds |
//! |---|---|
//! | `scenario` | scenarios as data (nodes, load, faults, checks), and their runs |
//! | `catalog` | the scenarios that measure accuracy, with their targets |
//! | `fleet` | the scenario with many nodes and many keys |
//! | `service` | limits of all kinds on the same nodes, and their busy callers |
//! | `cluster` | the nodes, the event queue and the virtual clocks |
//! | `network` | links and partitions |
//! | `oracle` | the central bucket, and the counts to compare with it |

pub mod catalog;
pub mod cluster;
pub mod fleet;
pub mod network;
pub mod oracle;
pub mod scenario;
pub mod service;

use std::{
    fmt,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use catalog::Target;
use oracle::Tally;
use scenario::{Outcome, Scenario};

/// Default number of seeds for [`play`]. `PEERLIMIT_SEEDS` overrides it.
const PROMISE_SEEDS: u64 = 50;
/// Default number of seeds for slow scenarios.
const LONG_SEEDS: u64 = 20;
/// Default number of seeds for [`play_target`]. `PEERLIMIT_SEEDS` overrides it.
const CATALOG_SEEDS: u64 = 10;

/// Runs a scenario with many seeds on all cores, and checks each outcome.
pub fn play(scenario: &Scenario) {
    play_with(scenario, PROMISE_SEEDS, scenario.check);
}

/// Like [`play`], but with fewer seeds. Use it for slow scenarios.
pub fn play_long(scenario: &Scenario) {
    play_with(scenario, LONG_SEEDS, scenario.check);
}

/// Runs a [`catalog`] scenario with many seeds in parallel, and prints the worst results. Every run must pass
/// [`Outcome::check_bound`], and 99 % must meet the scenario's targets. A lossy link has no bound, so there all must.
pub fn play_target(target: &Target) {
    let worst = Mutex::new(Worst::default());
    let played = catch_unwind(AssertUnwindSafe(|| {
        play_with(&target.scenario, CATALOG_SEEDS, |outcome| {
            let total = outcome.total();
            worst.lock().expect("no thread panics while it holds the lock").add(target, outcome.seed, &total);
            outcome.check_bound();
            assert_eq!(outcome.cluster.overload, None, "seed {}", outcome.seed);
        });
    }));
    // Print the results even if the test failed: that is when they are most useful.
    let (name, worst) = (target.scenario.name, worst.into_inner().expect("no thread panics while it holds the lock"));
    println!("{name}: {worst}");
    if let Err(failure) = played {
        resume_unwind(failure);
    }
    let Worst { seeds, misses, .. } = worst;
    let allowed = if target.scenario.link.loss > 0.0 { 0 } else { seeds / 100 };
    assert!(misses.len() as u64 <= allowed, "{name} misses its targets with these of {seeds} seeds: {misses:#?}");
}

/// The worst results of all seeds.
struct Worst {
    seeds: u64,
    /// Minimum and maximum of [`Tally::ratio`].
    ratio: (f64, f64),
    excess: f64,
    /// The seeds that have missed a target, with their results.
    misses: Vec<String>,
}

impl Default for Worst {
    fn default() -> Self {
        Self { seeds: 0, ratio: (f64::INFINITY, 0.0), excess: f64::NEG_INFINITY, misses: Vec::new() }
    }
}

impl Worst {
    fn add(&mut self, target: &Target, seed: u64, total: &Tally) {
        self.misses.extend(target.miss(total).map(|miss| format!("seed {seed}: {miss}")));
        self.seeds += 1;
        self.ratio = (self.ratio.0.min(total.ratio()), self.ratio.1.max(total.ratio()));
        self.excess = self.excess.max(total.excess);
    }
}

impl fmt::Display for Worst {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (least, most) = self.ratio;
        write!(
            f,
            "{} seeds, admitted / central {least:.4} to {most:.4}, excess {:.3} bursts",
            self.seeds, self.excess
        )?;
        write!(f, ", {} beyond the targets", self.misses.len())
    }
}

fn play_with(scenario: &Scenario, seeds: u64, check: impl Fn(&mut Outcome) + Sync) {
    play_seeds(scenario.name, seeds, |seed, trace| check(&mut scenario.run(seed, trace)));
}

/// Calls `run(seed, trace)` for many seeds in parallel. Use it for tests that do not fit a [`Scenario`].
pub fn play_seeds(name: &str, seeds: u64, run: impl Fn(u64, bool) + Sync) {
    play_some_or_all(name, [seeds.div_ceil(5), seeds], run);
}

/// Like [`play_seeds`], with the numbers of seeds without and with `PEERLIMIT_ALL_SEEDS`.
pub fn play_some_or_all(name: &str, [some, all]: [u64; 2], run: impl Fn(u64, bool) + Sync) {
    if let Some(seed) = env_number("PEERLIMIT_SEED") {
        let filter = tracing_subscriber::EnvFilter::from_default_env();
        let log = tracing_subscriber::fmt().without_time().with_env_filter(filter).with_writer(std::io::stderr);
        // Ignore the error: another test of this process may already have installed a subscriber.
        let _already_set = log.try_init();
        return run(seed, true);
    }
    let by_default = if std::env::var_os("PEERLIMIT_ALL_SEEDS").is_some() { all } else { some };
    let seeds = env_number("PEERLIMIT_SEEDS").unwrap_or(by_default);
    let first = env_number("PEERLIMIT_FIRST_SEED").unwrap_or(0);
    let next = AtomicU64::new(first);
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let failed: Vec<u64> = std::thread::scope(|scope| {
        let work = || {
            let mut failed = Vec::new();
            loop {
                let seed = next.fetch_add(1, Ordering::Relaxed);
                if seed - first >= seeds {
                    return failed;
                }
                if catch_unwind(AssertUnwindSafe(|| run(seed, false))).is_err() {
                    failed.push(seed);
                }
            }
        };
        let workers: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
        workers.into_iter().flat_map(|worker| worker.join().expect("a worker catches panics")).collect()
    });
    assert!(
        failed.is_empty(),
        "{name} failed with {} of {seeds} seeds: {failed:?}. \
         Repeat with PEERLIMIT_SEED={} cargo sim {name} -- --nocapture",
        failed.len(),
        failed[0],
    );
}

pub fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}
