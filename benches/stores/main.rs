//! Measures the latency of limiters that use a Redis or memcached server. For Redis, also measures throughput.
//! An exact scope, in which a peer decides instead of a server, is measured for comparison.
//!
//! Run `cargo bench -p peerlimit-benches --features stores --bench stores`. `benches/src/lib.rs` describes the options.
//! The benchmark starts the servers on loopback, which adds less latency than any real network. The results therefore
//! mainly show the overhead of the limiters.
//!
//! The client runs on one thread. On a machine with two cores, the client and the server then have a core each.
//! Throughput is also measured with two client threads, as in a typical service.
#![allow(clippy::expect_used, clippy::unwrap_used, reason = "a panic fails the benchmark")]
#![allow(clippy::disallowed_methods, reason = "a benchmark reads the clock")]
#![allow(unreachable_pub, reason = "modules of a benchmark are private by nature")]

mod exact;
mod latency;
mod load;
mod redis;

use peerlimit_benches::options::Options;

fn main() {
    let options = Options::read();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    if std::env::args().any(|arg| arg == exact::OWNER) {
        return exact::own(&runtime);
    }
    let redis = redis::Subject::start(&runtime);
    if let Some(redis) = &redis {
        redis.throughput("one thread", &options, &runtime);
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
