//! Measures the latency of limiters that use a Redis or memcached server. For Redis, also measures throughput and
//! memory allocations. An exact scope, in which a peer decides instead of a server, is measured for comparison.
//!
//! Run `cargo bench -p peerlimit-benches --features stores --bench stores`. The module `support` describes the options.
//! The benchmark starts the servers on loopback, which adds less latency than any real network. The results therefore
//! mainly show the overhead of the limiters.
//!
//! The client runs on one thread. On a machine with two cores, the client and the server then have a core each.
//! Throughput is also measured with two client threads, as in a typical service.
#![allow(clippy::expect_used, clippy::unwrap_used, reason = "a panic fails the benchmark")]
#![allow(clippy::disallowed_methods, reason = "a benchmark reads the clock")]
#![allow(unreachable_pub, reason = "modules of a benchmark are private by nature")]

mod allocations;
mod exact;
mod latency;
mod load;
#[path = "../../tests/support/ports.rs"]
mod ports;
mod redis;
#[path = "../../tests/stores/servers.rs"]
mod servers;
#[path = "../support/mod.rs"]
#[allow(dead_code, reason = "other parts of it are used by other benchmarks")]
mod support;

use support::options::Options;

fn main() {
    let options = Options::read();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    if std::env::args().any(|arg| arg == exact::OWNER) {
        return exact::own(&runtime);
    }
    let redis = redis::Subject::start(&runtime);
    if let Some(redis) = &redis {
        redis.throughput("one thread", &options, &runtime);
        allocations::run(&options, &runtime, redis);
    }
    latency::run(&options, &runtime, redis.as_ref());
    exact::run(&options, &runtime, redis.as_ref());
    drop(redis);

    // A connection belongs to the runtime that opened it. The second runtime therefore needs its own client.
    let two = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime");
    if let Some(redis) = redis::Subject::start(&two) {
        redis.throughput("two threads", &options, &two);
    }
}
