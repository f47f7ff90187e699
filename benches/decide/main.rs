//! Measures how long a decision takes, and compares this library with other limiters.
//!
//! `cargo bench -p peerlimit-benches --bench decide` varies the number of keys, how often each key is used, the number
//! of threads, and whether requests are admitted. `benches/src/lib.rs` describes the options.
#![allow(clippy::expect_used, reason = "a panic fails the benchmark")]
#![allow(clippy::disallowed_methods, reason = "a benchmark reads the clock")]
#![allow(unreachable_pub, reason = "modules of a benchmark are private by nature")]

mod batch;
mod calls;
mod cluster;
mod mostly_local;
mod others;
mod pauses;
mod service;
mod single;
mod threads;

fn main() {
    if cluster::serves_as_peers() {
        return;
    }
    let options = peerlimit_benches::options::Options::read();
    single::run(&options);
    batch::run(&options);
    cluster::run(&options);
    service::run(&options);
    calls::run(&options);
    others::run(&options);
    mostly_local::run(&options);
    pauses::run(&options);
}
