//! Measures how much CPU time a node spends on gossip: `cargo bench -p peerlimit-benches --bench share`.
//!
//! Ten nodes share two threads in this process, and communicate over loopback. Every node uses every key once per flush
//! interval. Each flush therefore publishes all keys, so more requests for these keys would not cause more gossip.
//!
//! The benchmark also makes the same decisions with limiters that have no peers. The difference in CPU time is the cost
//! of gossip.
//!
//! The benchmark runs only on Linux, because it reads `/proc/self/stat`.

#![allow(clippy::expect_used, reason = "a panic fails the benchmark")]
#![allow(clippy::disallowed_methods, reason = "a benchmark reads the clock")]
#![allow(unreachable_pub, reason = "modules of a benchmark are private by nature")]

#[path = "../support/mod.rs"]
#[allow(dead_code, reason = "other parts of it are used by other benchmarks")]
mod support;

use std::{
    fs,
    net::SocketAddr,
    time::{Duration, Instant},
};

use peerlimit::{Limiter, Quota, StaticDiscoverer, Stats};

use support::options::Options;

const NODES: usize = 10;
/// How often each node uses every key. Matches the default flush interval.
const INTERVAL: Duration = Duration::from_millis(200);
/// A quota so large that no key gets close to its limit. Such a key would trigger immediate updates to peers, but the
/// benchmark should measure only periodic flushes, merges and membership.
const QUOTA: Quota = Quota::per_second(1_000_000);
/// The unit of the times in `/proc/self/stat`. It is the same on all Linux platforms.
const TICK: Duration = Duration::from_millis(10);

fn main() {
    let options = Options::read();
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime");
    println!("{NODES} nodes in one process, each uses each key every {INTERVAL:?}; per node:");
    println!("  keys | gossip, of a core | datagrams/s, kB/s sent | cells/s merged | cells/s published, of those used");
    for keys in [1_000, 10_000] {
        if options.selects(&format!("{keys} keys")) {
            runtime.block_on(measure(keys, options.size(Duration::from_secs(10), Duration::from_secs(2))));
        }
    }
}

async fn measure(keys: usize, time: Duration) {
    let names: Vec<String> = (0..keys).map(|key| format!("user:{key}")).collect();
    let nodes = cluster().await;
    let local: Vec<Limiter> = (0..NODES).map(|_| Limiter::local(QUOTA)).collect();
    let decisions = used(&local, &names, time).await;
    // Warm up first, because new keys and new members cause one-off work.
    let _warm_up = used(&nodes, &names, Duration::from_secs(1)).await;
    let before = totals(&nodes);
    let whole = used(&nodes, &names, time).await;
    let after = totals(&nodes);
    let each = |of: fn(&Totals) -> u64| (of(&after) - of(&before)) as f64 / time.as_secs_f64() / NODES as f64;
    println!(
        "{keys:6} | {:15.1} % | {:11.0} {:10.0} | {:14.0} | {:12.0} of {:.0}",
        100.0 * whole.saturating_sub(decisions).as_secs_f64() / time.as_secs_f64() / NODES as f64,
        each(|totals| totals.frames_out),
        each(|totals| totals.bytes_out) / 1_000.0,
        each(|totals| totals.merges),
        each(|totals| totals.merges) / (NODES - 1) as f64,
        keys as f64 / INTERVAL.as_secs_f64(),
    );
    for node in nodes {
        node.close().await;
    }
}

/// Generates load for the given time, and returns the CPU time used. Each node gets one request per key in every
/// [`INTERVAL`].
async fn used(nodes: &[Limiter], names: &[String], time: Duration) -> Duration {
    let (begin, before) = (Instant::now(), processor_time());
    let mut ticks = tokio::time::interval(INTERVAL / NODES as u32);
    let mut turn = 0;
    while begin.elapsed() < time {
        ticks.tick().await;
        // The nodes take turns, so that their load is spread over the interval.
        let passed = names.iter().filter(|name| nodes[turn % NODES].allow(name)).count();
        assert_eq!(passed, names.len(), "all requests are admitted");
        turn += 1;
    }
    processor_time() - before
}

async fn cluster() -> Vec<Limiter> {
    let mut nodes: Vec<Limiter> = Vec::new();
    for _ in 0..NODES {
        let builder = Limiter::builder(QUOTA).cluster("bench").bind(SocketAddr::from(([127, 0, 0, 1], 0)));
        let first = nodes.first().and_then(Limiter::local_addr).map(|addr| addr.to_string());
        let node = builder.discover(StaticDiscoverer::new(first)).start().await.expect("a node on loopback");
        nodes.push(node);
    }
    let deadline = Instant::now() + Duration::from_secs(30);
    while nodes.iter().any(|node| node.members().len() < NODES) {
        assert!(Instant::now() < deadline, "the nodes did not find each other");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    nodes
}

#[derive(Default)]
struct Totals {
    frames_out: u64,
    bytes_out: u64,
    merges: u64,
}

fn totals(nodes: &[Limiter]) -> Totals {
    nodes.iter().map(Limiter::stats).fold(Totals::default(), |sum, stats: Stats| Totals {
        frames_out: sum.frames_out + stats.frames_out,
        bytes_out: sum.bytes_out + stats.bytes_out,
        merges: sum.merges + stats.merges,
    })
}

/// Returns the CPU time of this process.
fn processor_time() -> Duration {
    let stat = fs::read_to_string("/proc/self/stat").expect("this benchmark requires Linux");
    // The program's name is in parentheses, and may contain any characters. Read the fields after the name: the 12th is
    // the user time, and the 13th is the system time.
    let fields = stat.rsplit(") ").next().unwrap_or_default().split(' ').skip(11).take(2);
    let ticks: u32 = fields.map(|field| field.parse::<u32>().expect("a number")).sum();
    TICK * ticks
}
