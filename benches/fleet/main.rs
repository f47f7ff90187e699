//! Measures large clusters with many keys, and checks their targets. `sim::fleet` describes the load.
//!
//! `cargo bench -p peerlimit-benches --bench fleet` prints one row for each scenario, with the worst of three seeds. It
//! fails if a row misses a target. Further arguments select the rows whose names contain all of them.
//! `PEERLIMIT_SEEDS=1` sets the number of seeds, but the row `bucket deploy` always has ten. The rows `real`, `saving`
//! and `restart` run limiters on loopback. With `-- --quick`, the benchmark runs one small row.
//!
//! "Large clusters" in `docs/accuracy.md` has the main results, and the method. These are further rows:
//!
//! | nodes | requests a second | quota | abusers: admitted / central | kB/s | datagrams | merges (busiest node) |
//! |--:|--:|---|--:|--:|--:|--:|
//! | 30 | 200,000 | 1,000 per calendar minute | 1.004 | 220 | 1,240 | 7,900 (20,900) |
//! | 30 | 200,000 | 100/s, resets and 1 % refunds | 1.001 | 228 | 2,350 | 7,300 (20,700) |
//! | 30, and one that sums keys crashes | 200,000 | 100/s | 1.013 | 544 | 2,420 | 23,100 (37,500) |
//! | 30, with 5 % loss | 200,000 | 100/s | 1.003 | 229 | 2,140 | 7,100 (20,300) |
//! | 30 | 200,000 | 100/m, resets and 1 % refunds | 1.021 | 293 | 2,050 | 9,900 (23,000) |
//! | 10, in a rolling deploy | 500,000 | 100/m | 1.038 | 2,035 | 2,000 | 43,300 (94,600) |
//! | 30 | 12,500 | 60/m, and three longer quotas | 1.040 | 848 | 1,770 | 38,400 (39,400) |
//! | 30, overloaded | 200,000 | 2,000/day | 1.002 | 2,156 | 2,010 | 95,700 (95,900) |
//! | 30, overloaded: summing is off | 200,000 | 100/s | 1.004 | 2,140 | 2,000 | 108,900 (109,000) |
//!
//! The deploy of ten nodes has ten seeds, whose mean is 1.03.
#![allow(clippy::expect_used, clippy::panic, reason = "a panic fails the benchmark")]
#![allow(unreachable_pub, reason = "modules of a benchmark are private by nature")]
#![allow(clippy::disallowed_methods, reason = "real nodes run in real time")]

mod real;
mod restart;
mod rows;
mod saving;

use std::{process::ExitCode, thread};

use peerlimit_benches::options::Options;
use peerlimit_testkit::sim::fleet::{Figures, Fleet};

fn main() -> ExitCode {
    let options = Options::read();
    let seeds = std::env::var("PEERLIMIT_SEEDS").map_or(options.size(3, 1), |seeds| seeds.parse().expect("a number"));
    println!(
        "| scenario | admitted / central | wrong refusals | kB/s | datagrams/s | merges/s (busiest) | overload | result |"
    );
    println!("|---|--:|--:|--:|--:|--:|---|---|");
    let mut has_missed = false;
    for row in options.size(rows::all(), rows::quick()).iter().filter(|row| options.selects(&row.name)) {
        let runs = simulate(&row.fleet, row.fixed_seeds().unwrap_or(seeds));
        let miss = row.miss(&runs);
        has_missed |= miss.is_some();
        print(&row.name, &runs, &format!("{}; mean {:.4}", miss.unwrap_or("ok"), rows::mean_ratio(&runs)));
    }
    for (name, fleet) in rows::real().iter().filter(|(name, _)| options.selects_slow(name)) {
        let (simulated, (figures, cpu)) = (fleet.run(0), real::run(fleet));
        let (traffic, per_merge) = (figures.kilobytes / simulated.kilobytes, 1e6 * cpu / figures.merges);
        has_missed |= !(0.75..=1.25).contains(&traffic);
        let result =
            format!("{traffic:.2} of the simulated traffic; {:.1} % of a core, {per_merge:.2} µs a merge", 100.0 * cpu);
        print(name, &[figures], &result);
    }
    for (name, savers) in saving::rows().iter().filter(|(name, _)| options.selects_slow(name)) {
        let outcome = saving::run(*savers);
        has_missed |= outcome.has_missed();
        print(name, &[outcome.figures], &outcome.to_string());
    }
    if options.selects_slow("restart") {
        restart::run();
    }
    if has_missed { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

/// Runs the seeds in parallel. They use virtual time, so that does not change their results.
fn simulate(fleet: &Fleet, seeds: u64) -> Vec<Figures> {
    let run_together = |seeds: &[u64]| -> Vec<Figures> {
        thread::scope(|scope| {
            let runs: Vec<_> = seeds.iter().map(|seed| scope.spawn(|| fleet.run(*seed))).collect();
            runs.into_iter().map(|run| run.join().expect("the simulation does not panic")).collect()
        })
    };
    (0..seeds).collect::<Vec<_>>().chunks(3).flat_map(run_together).collect()
}

fn print(name: &str, runs: &[Figures], result: &str) {
    let worst = |of: fn(&Figures) -> f64| runs.iter().map(of).fold(0.0, f64::max);
    println!(
        "| {name} | {:.3} | {} | {:.0} | {:.0} | {:.0} ({:.0}) | {} | {result} |",
        worst(|of| of.ratio),
        runs.iter().map(|of| of.wrongly_refused).sum::<u64>(),
        worst(|of| of.kilobytes),
        worst(|of| of.datagrams),
        worst(|of| of.merges),
        worst(|of| of.most_merges),
        runs.iter().find_map(|of| of.overload).map_or("", |cause| cause.as_str()),
    );
}
