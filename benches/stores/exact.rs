//! Measures an exact scope that forwards every request to another process. Compares it with nodes from
//! `start_on_thread`, with Redis, and with a plain UDP round trip.

use std::{
    env,
    io::{self, BufRead, BufReader, Read},
    process::{Child, Command, Stdio},
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use peerlimit::{Exact, Limiter, OnTimeout, RateLimiter as _, StaticDiscoverer};
use peerlimit_benches::{
    histogram::Histogram,
    options::Options,
    rounds::{Contestant, interleave},
};
use tokio::{net::UdpSocket, runtime::Runtime, task::spawn_blocking};

use crate::{
    load,
    redis::{QUOTA, Subject, WIDTHS, pass},
};

/// The command-line flag that makes this program run as the child process, which owns the measured keys.
pub const OWNER: &str = "--owner";
/// The flag that makes the child process use [`Start::OnThread`].
const ON_THREAD: &str = "--on-thread";
const NAME: &str = "exact";
/// Long enough not to expire even if the machine stalls.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The size of the UDP echo payload, about the same as a request for one key.
const DATAGRAM: usize = 64;

/// Where both nodes of a pair run.
#[derive(Clone, Copy, PartialEq)]
enum Start {
    OnRuntime,
    OnThread,
}

async fn node(peers: Vec<String>, start: Start) -> Limiter {
    let builder = Limiter::builder(QUOTA).bind("127.0.0.1:0".parse().unwrap()).discover(StaticDiscoverer::new(peers));
    match start {
        Start::OnRuntime => builder.start().await.unwrap(),
        Start::OnThread => builder.start_on_thread().unwrap(),
    }
}

/// Runs the child process: starts a node and a UDP echo socket, and prints their addresses. Returns when stdin closes,
/// so the child cannot outlive the benchmark.
pub fn own(runtime: &Runtime) {
    runtime.block_on(async {
        let start = if env::args().any(|arg| arg == ON_THREAD) { Start::OnThread } else { Start::OnRuntime };
        let limiter = node(Vec::new(), start).await;
        limiter.ready().await;
        let _scope = limiter.scope(NAME, QUOTA);
        let echo = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        println!("{} {}", limiter.local_addr().unwrap(), echo.local_addr().unwrap());
        tokio::spawn(async move {
            let mut buffer = [0; DATAGRAM];
            loop {
                let (length, source) = echo.recv_from(&mut buffer).await.unwrap();
                echo.send_to(&buffer[..length], source).await.unwrap();
            }
        });
        spawn_blocking(|| io::stdin().read_to_end(&mut Vec::new())).await.unwrap().unwrap();
    });
}

/// A node in this process, and its peer in a child process.
struct Pair {
    exact: Exact,
    echo: Arc<UdpSocket>,
    /// The keys that the other process owns.
    keys: Arc<[String]>,
    owner: Child,
}

impl Drop for Pair {
    fn drop(&mut self) {
        // `wait` closes the child's stdin, which makes the child exit.
        let _status = self.owner.wait();
    }
}

impl Pair {
    async fn start(start: Start) -> Self {
        let mut command = Command::new(env::current_exe().unwrap());
        if start == Start::OnThread {
            command.arg(ON_THREAD);
        }
        let mut owner = command.arg(OWNER).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut line = String::new();
        BufReader::new(owner.stdout.take().unwrap()).read_line(&mut line).unwrap();
        let (peer, echo_addr) = line.trim_end().split_once(' ').unwrap();
        let echo = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        echo.connect(echo_addr).await.unwrap();

        let limiter = node(vec![peer.to_owned()], start).await;
        limiter.ready().await;
        while limiter.members().len() < 2 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let exact = limiter.scope(NAME, QUOTA).exact().timeout(TIMEOUT).unwrap().on_timeout(OnTimeout::Fail);
        let mut keys = Vec::new();
        for key in load::keys().iter() {
            if is_owned_by_peer(&limiter, &exact, key).await {
                keys.push(key.clone());
            }
        }
        Self { exact, echo: Arc::new(echo), keys: keys.into(), owner }
    }
}

/// Detects whether the peer owns this key, by checking whether a request makes this node send a datagram. Checks three
/// times, because one datagram could be unrelated gossip.
async fn is_owned_by_peer(limiter: &Limiter, exact: &Exact, key: &str) -> bool {
    for _ in 0..3 {
        let before = limiter.stats().frames_out;
        let _state = exact.peek(key.as_bytes()).await.unwrap();
        if limiter.stats().frames_out == before {
            return false;
        }
    }
    true
}

struct Sample {
    median_us: f64,
    per_second: f64,
}

fn measure<F: Future<Output = ()> + Send + 'static>(
    runtime: &Runtime,
    requests: usize,
    width: usize,
    ask: impl Fn(usize) -> F + Clone + Send + 'static,
) -> Sample {
    let took = Arc::new(Mutex::new(Histogram::new()));
    let all = {
        let took = Arc::clone(&took);
        load::run(runtime, requests, width, move |index| {
            let (asking, took) = (ask(index), Arc::clone(&took));
            async move {
                let begin = Instant::now();
                asking.await;
                took.lock().add(begin.elapsed());
            }
        })
    };
    Sample { median_us: took.lock().percentile(0.5) / 1e3, per_second: requests as f64 / all.as_secs_f64() }
}

pub fn run(options: &Options, runtime: &Runtime, redis: Option<&Subject>) {
    let name = |width| format!("exact scope, {width} at a time");
    if !WIDTHS.into_iter().any(|width| options.selects(&name(width))) {
        return;
    }
    let pair = runtime.block_on(Pair::start(Start::OnRuntime));
    let on_thread = runtime.block_on(Pair::start(Start::OnThread));
    let in_scope = |pair: &Pair, requests, width| {
        let (exact, keys) = (pair.exact.clone(), Arc::clone(&pair.keys));
        measure(runtime, requests, width, move |index| {
            let (exact, keys) = (exact.clone(), Arc::clone(&keys));
            async move { pass(&exact, &keys[index % keys.len()]).await }
        })
    };
    let in_redis = |redis: &Subject, requests, width| {
        let (bucket, keys) = (redis.bucket.clone(), Arc::clone(&pair.keys));
        measure(runtime, requests, width, move |index| {
            let (bucket, keys) = (bucket.clone(), Arc::clone(&keys));
            async move { pass(&bucket, &keys[index % keys.len()]).await }
        })
    };
    // Send one datagram at a time, so that none is lost.
    let bare = |requests| {
        let echo = Arc::clone(&pair.echo);
        measure(runtime, requests, 1, move |_| {
            let echo = Arc::clone(&echo);
            async move {
                echo.send(&[0; DATAGRAM]).await.unwrap();
                echo.recv(&mut [0; DATAGRAM]).await.unwrap();
            }
        })
    };
    for width in WIDTHS.into_iter().filter(|width| options.selects(&name(*width))) {
        let requests = options.size(40_000, 4_000) * if width == 1 { 1 } else { 5 };
        let mut contestants: Vec<(&str, Contestant<'_, Sample>)> = vec![
            ("exact scope", Box::new(|| in_scope(&pair, requests, width))),
            ("on a thread", Box::new(|| in_scope(&on_thread, requests, width))),
        ];
        if let Some(redis) = redis {
            contestants.push(("Redis bucket", Box::new(move || in_redis(redis, requests, width))));
        }
        if width == 1 {
            contestants.push(("bare UDP", Box::new(|| bare(requests))));
        }
        let (names, mut contestants): (Vec<_>, Vec<_>) = contestants.into_iter().unzip();
        let measured = interleave(options.rounds(), &mut contestants);
        println!("{}: median latency, throughput", name(width));
        for (index, what) in names.into_iter().enumerate() {
            let (latency, rate) =
                (measured.median(index, |sample| sample.median_us), measured.median(index, |sample| sample.per_second));
            print!("  {what:12} {latency:>8.1} us {rate:>9.0}/s");
            if index > 0 {
                let latency = measured.ratio(0, index, |sample| sample.median_us);
                let rate = measured.ratio(0, index, |sample| sample.per_second);
                print!("; the exact scope has {latency:.2} times its latency, {rate:.2} times its throughput");
            }
            println!();
        }
    }
}
