//! Measures how long a decision takes, and compares this library with other limiters.
//!
//! `cargo bench -p peerlimit-benches --bench decide` varies the number of keys, how often each key is used, the number
//! of threads, and whether requests are admitted. The module `support` describes the options.
#![allow(clippy::expect_used, reason = "a panic fails the benchmark")]
#![allow(clippy::disallowed_methods, reason = "a benchmark reads the clock")]
#![allow(unreachable_pub, reason = "modules of a benchmark are private by nature")]

mod batch;
mod cluster;
mod floors;
mod service;
mod single;
#[path = "../support/mod.rs"]
#[allow(dead_code, reason = "other parts of it are used by other benchmarks")]
mod support;
mod threads;
mod windows;

fn main() {
    if cluster::serves_as_peers() {
        return;
    }
    let options = support::options::Options::read();
    single::run(&options);
    batch::run(&options);
    windows::run(&options);
    cluster::run(&options);
    service::run(&options);
    floors::run(&options);
}
