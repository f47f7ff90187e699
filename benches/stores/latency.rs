//! Measures the latency of a decision for each kind of limiter, with one request at a time. `docs/performance.md` has
//! a table of the results.

use std::time::{Duration, Instant};

use peerlimit::{
    Limiter, Quota, RateLimiter,
    stores::{
        failover::{Failover, State},
        memcached::FixedWindow,
        redis::Redis,
    },
};
use peerlimit_benches::{histogram::Histogram, options::Options};
use peerlimit_testkit::{
    ports::free_port,
    servers::{Server, is_installed},
};
use tokio::runtime::Runtime;

use crate::{
    load,
    redis::{Subject, pass},
};

const QUOTA: Quota = Quota::per_second(100_000).burst(1_000_000);
/// The quota for fixed windows, which do not support a separate burst.
const WINDOW: Quota = Quota::per_second(100_000);
/// Long enough not to expire even if the machine stalls. After a timeout, a failover limiter could switch over, and the
/// benchmark would measure the fallback instead of the store.
const TIMEOUT: Duration = Duration::from_secs(10);

pub fn run(options: &Options, runtime: &Runtime, redis: Option<&Subject>) {
    if !options.selects("latency") {
        return;
    }
    let requests = options.size(50_000, 5_000);
    let gossip = runtime.block_on(Limiter::builder(QUOTA).bind("127.0.0.1:0".parse().unwrap()).start()).unwrap();
    println!("latency per decision, one at a time: median, 99th percentile");
    row(runtime, "gossip", &gossip, requests);
    row(runtime, "local", &Limiter::local(QUOTA), requests);
    if let Some(redis) = redis {
        row(runtime, "Redis log", &redis.log, requests);
        row(runtime, "Redis bucket", &redis.bucket, requests);
    }
    memcached(runtime, requests);
    failovers(runtime, redis, requests);
}

fn memcached(runtime: &Runtime, requests: usize) {
    if !is_installed("memcached") {
        return;
    }
    let port = free_port();
    let text = port.to_string();
    let server = Server::start("memcached", ["-l", "127.0.0.1", "-p", &text, "-U", "0", "-u", "nobody"], port);
    let _inside = runtime.enter();
    let window = FixedWindow::builder("window", WINDOW).server(server.addr()).timeout(TIMEOUT);
    row(runtime, "memcached", &window.build().unwrap(), requests);
}

/// Measures a Redis limiter with a local fallback, first with Redis up, then with Redis unreachable.
fn failovers(runtime: &Runtime, redis: Option<&Subject>, requests: usize) {
    if let Some(redis) = redis {
        let failover = Failover::builder(redis.bucket.clone(), Limiter::local(QUOTA)).timeout(TIMEOUT).build().unwrap();
        row(runtime, "failover", &failover, requests);
        assert_eq!((failover.state(), failover.stats().by_fallback), (State::Closed, 0), "Redis made all decisions");
    }
    // No server listens on this port.
    let failed = Redis::builder(format!("redis://127.0.0.1:{}/", free_port())).build().unwrap();
    let failover = Failover::builder(failed.token_bucket("bucket", QUOTA), Limiter::local(QUOTA))
        .timeout(TIMEOUT)
        .cool_off(Duration::from_secs(3_600))
        .build()
        .unwrap();
    while failover.state() != State::Open {
        runtime.block_on(pass(&failover, "opens"));
    }
    row(runtime, "failover, failed", &failover, requests);
}

fn row<R: RateLimiter>(runtime: &Runtime, name: &str, limiter: &R, requests: usize) {
    let keys = load::keys();
    let mut took = Histogram::new();
    runtime.block_on(async {
        for index in 0..requests + load::KEYS {
            let begin = Instant::now();
            pass(limiter, &keys[index % load::KEYS]).await;
            // Do not count the first request of each key, because it also creates the state of the key.
            if index >= load::KEYS {
                took.add(begin.elapsed());
            }
        }
    });
    println!("  {name:14} {:>9.2} us {:>9.2} us", took.percentile(0.5) / 1e3, took.percentile(0.99) / 1e3);
}
