//! Measures how closely a cluster matches a single central bucket. Compares this library with two simpler approaches.
//!
//! `cargo bench -p peerlimit-benches --bench accuracy` simulates each scenario of `sim::catalog` in virtual time,
//! prints the results, and draws `docs/accuracy.svg`. `PEERLIMIT_SEEDS=100` sets the number of seeds for each scenario.
//! With `-- --quick`, the benchmark simulates only three scenarios with one seed, and draws nothing.
#![allow(clippy::expect_used, clippy::panic, reason = "a panic fails the benchmark")]
#![allow(unreachable_pub, reason = "modules of a benchmark are private by nature")]

mod contest;
mod figure;
mod rules;
mod svg;
mod table;

use std::sync::{
    Mutex,
    atomic::{AtomicUsize, Ordering},
};

use contest::Contest;
use peerlimit_testkit::sim::{catalog, scenario::Scenario};
use table::Rows;

/// The default number of seeds for each scenario.
const SEEDS: u64 = 10;

fn main() {
    // `cargo test` runs this program without `--bench`. In that case, do only a quick smoke test.
    let asked = |flag: &str| std::env::args().any(|arg| arg == flag);
    let quick = asked("--quick") || asked("--test") || !asked("--bench");
    let seeds = std::env::var("PEERLIMIT_SEEDS").ok().and_then(|seeds| seeds.parse().ok()).unwrap_or(SEEDS);
    let (scenarios, seeds) = if quick { (3, 1) } else { (usize::MAX, seeds) };
    let scenarios: Vec<Scenario> =
        catalog::targets().into_iter().map(|target| target.scenario).take(scenarios).collect();

    let played = play_all(&scenarios, seeds);
    println!("{}\n\n{}", table::LEGEND, table::HEAD);
    let rows: Vec<Rows> = scenarios.iter().zip(&played).map(|(scenario, of)| Rows::of(scenario.name, of)).collect();
    for rows in &rows {
        print!("{rows}");
    }
    if !quick {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/accuracy.svg");
        std::fs::write(path, figure::draw(&scenarios, &played, &rows)).expect("the figure can be written");
        println!("\n{seeds} seeds; drawn in {path}");
    }
}

/// Simulates each scenario with each seed, using all CPU cores. Returns the results grouped by scenario, in the order
/// of the seeds.
fn play_all(scenarios: &[Scenario], seeds: u64) -> Vec<Vec<Contest>> {
    let jobs: Vec<(usize, u64)> =
        (0..scenarios.len()).flat_map(|scenario| (0..seeds).map(move |seed| (scenario, seed))).collect();
    let next = AtomicUsize::new(0);
    let done: Mutex<Vec<(usize, u64, Contest)>> = Mutex::default();
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                // Relaxed is enough: `fetch_add` gives each job to only one thread, and a mutex protects the results.
                while let Some((scenario, seed)) = jobs.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let contest = Contest::play(&scenarios[*scenario], *seed);
                    done.lock().expect("not poisoned").push((*scenario, *seed, contest));
                }
            });
        }
    });
    let mut done = done.into_inner().expect("not poisoned");
    done.sort_by_key(|(scenario, seed, _)| (*scenario, *seed));
    let mut played: Vec<Vec<Contest>> = scenarios.iter().map(|_| Vec::new()).collect();
    for (scenario, _, contest) in done {
        played[scenario].push(contest);
    }
    played
}
