//! Measures how long the gossip task takes to merge, encode, decode and publish updates.
//!
//! The "plain" column shows a naive implementation for comparison. It keeps bare counts in a hash map, and encodes
//! updates as a flat list of varints.
#![allow(clippy::expect_used, reason = "a panic fails the benchmark")]
#![allow(clippy::disallowed_methods, reason = "a benchmark reads the clock")]
#![allow(unreachable_pub, reason = "modules of a benchmark are private by nature")]

mod merge;
mod publish;
#[path = "../support/mod.rs"]
#[allow(dead_code, reason = "other parts of it are used by other benchmarks")]
mod support;
mod wire;

use std::time::{Duration, Instant};

use support::{options::Options, rounds::Measured};

/// The number of deltas in a datagram.
const DATAGRAM: usize = 45;

fn main() {
    let options = Options::read();
    println!("             | million cells per second and core: ns per cell, plain | plain / library");
    merge::run(&options);
    wire::run(&options);
    publish::run(&options);
}

/// Measures the total duration of several calls, without the time between the calls.
#[derive(Default)]
struct Stopwatch(Duration);

impl Stopwatch {
    fn time<T>(&mut self, call: impl FnOnce() -> T) -> T {
        let begun = Instant::now();
        let result = call();
        self.0 += begun.elapsed();
        result
    }

    fn nanos_each(&self, count: usize) -> f64 {
        self.0.as_nanos() as f64 / count as f64
    }
}

/// Prints a table row. Expects the library's timings at index 0, and the naive implementation's at index 1.
fn print(name: &str, measured: &Measured<f64>) {
    let [ours, plain] = [0, 1].map(|index| measured.median(index, |nanos| *nanos));
    let ratio = measured.ratio(1, 0, |nanos| *nanos);
    println!("{name:12} | {:8.2} million cells/s: {ours:6.1} ns, {plain:6.1} ns | {ratio:5.2} x", 1_000.0 / ours);
}
