//! One replica of a service, as a process that makes its own requests.
//!
//! The process prints its gossip address, or an empty line. It then answers each line of its standard input with its
//! [`Counters`], and exits at the end of the input. These are the commands:
//!
//! - `spend RATE` uses the burst of the spent keys of a load.
//! - `play RATE HAS_SPENT_KEYS NODES SEED` replaces the load.
//! - `read` changes nothing.

use std::{
    future::pending,
    hint::black_box,
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use peerlimit::{
    Limiter, RateLimiter as _, Secrets, StaticDiscoverer, Summing,
    stores::redis::{Redis, RedisLimiter},
};
use tokio::{
    sync::Semaphore,
    task::JoinSet,
    time::{Instant, sleep_until},
};

use crate::load::{Load, QUOTA};

/// The first argument of a node's process.
pub const FLAG: &str = "--node";

static ADMITTED: AtomicU64 = AtomicU64::new(0);
static REFUSED: AtomicU64 = AtomicU64::new(0);
static FAILED: AtomicU64 = AtomicU64::new(0);
/// Slows the load down if the limit cannot keep up, so that waiting requests do not fill the memory.
static IN_FLIGHT: Semaphore = Semaphore::const_new(256);

/// How a service limits its requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    None,
    Redis,
    Gossip(Summing),
}

impl Limit {
    /// Parses the `Debug` form.
    pub fn named(name: &str) -> Self {
        let all = [Self::None, Self::Redis, Self::Gossip(Summing::default()), Self::Gossip(Summing::Always)];
        all.into_iter().find(|limit| format!("{limit:?}") == name).expect("the name of a limit")
    }
}

/// The totals of a node since its start, and its current state.
pub struct Counters {
    pub admitted: u64,
    pub refused: u64,
    pub failed: u64,
    pub gossip_bytes: u64,
    pub frames: u64,
    pub members: u64,
    pub is_summing: bool,
}

impl Counters {
    fn print(limiter: Option<&Limiter>) {
        let [admitted, refused, failed] = [&ADMITTED, &REFUSED, &FAILED].map(|count| count.load(Relaxed));
        let stats = limiter.map(Limiter::stats).unwrap_or_default();
        println!(
            "{admitted} {refused} {failed} {} {} {} {}",
            stats.bytes_out,
            stats.frames_out,
            stats.members,
            u8::from(stats.is_summing)
        );
    }

    pub fn parse(line: &str) -> Self {
        let numbers: Vec<u64> = line.split(' ').map(|word| word.parse().expect("a counter")).collect();
        let [admitted, refused, failed, gossip_bytes, frames, members, summing] =
            numbers.try_into().expect("seven counters");
        Self { admitted, refused, failed, gossip_bytes, frames, members, is_summing: summing != 0 }
    }
}

enum Service {
    Unlimited,
    Redis(RedisLimiter),
    Gossip(Limiter),
}

impl Service {
    async fn start(limit: Limit, addr: Option<String>) -> Self {
        match limit {
            Limit::None => Self::Unlimited,
            Limit::Redis => {
                let url = format!("redis://{}/", addr.expect("the address of the server"));
                let redis = Redis::builder(&url).timeout(Duration::from_secs(10)).build().expect("a valid URL");
                Self::Redis(redis.token_bucket("api", QUOTA))
            }
            Limit::Gossip(summing) => {
                let builder = Limiter::builder(QUOTA).bind(SocketAddr::from(([127, 0, 0, 1], 0))).summing(summing);
                let builder = builder.secret(Secrets::new([[7; 32]]).expect("a valid secret"));
                Self::Gossip(builder.discover(StaticDiscoverer::new(addr)).start().await.expect("a node on loopback"))
            }
        }
    }

    async fn request(&self, key: &str, cost: u64) {
        let allowed = match self {
            Self::Unlimited => Ok(!black_box(key).is_empty()),
            Self::Redis(limiter) => limiter.decide(key.as_bytes(), cost).await.map(|decision| decision.allowed),
            Self::Gossip(limiter) => Ok(limiter.check_n(key, cost).allowed),
        };
        match allowed {
            Ok(true) => _ = ADMITTED.fetch_add(1, Relaxed),
            Ok(false) => _ = REFUSED.fetch_add(1, Relaxed),
            Err(error) => {
                if FAILED.fetch_add(1, Relaxed) == 0 {
                    eprintln!("request failed: {error}");
                }
            }
        }
    }

    /// Runs each request in a task of its own, as a server does.
    async fn play(self: Arc<Self>, requests: impl Iterator<Item = (Duration, String)>) {
        let mut due = Instant::now();
        for (pause, key) in requests {
            due += pause;
            if due > Instant::now() {
                sleep_until(due).await;
            }
            let (service, slot) = (Arc::clone(&self), IN_FLIGHT.acquire().await.expect("the semaphore stays open"));
            tokio::spawn(async move {
                service.request(&key, 1).await;
                drop(slot);
            });
        }
    }
}

/// Runs a node. `addr` is that of the Redis server, or of a member to join.
pub fn run(limit: Limit, addr: Option<String>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let (service, handle) = (Arc::new(runtime.block_on(Service::start(limit, addr))), runtime.handle().clone());
    thread::spawn(move || runtime.block_on(pending::<()>()));
    let limiter = if let Service::Gossip(limiter) = &*service { Some(limiter) } else { None };
    println!("{}", limiter.and_then(Limiter::local_addr).map(|addr| addr.to_string()).unwrap_or_default());

    let mut playing = JoinSet::new();
    let number = |word: &str| word.parse::<u32>().expect("a number");
    for line in io::stdin().lines() {
        let line = line.expect("a command");
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["spend", rate] => {
                for key in Load::spent(number(rate)).spent_keys() {
                    handle.block_on(service.request(&key, QUOTA.burst_size()));
                }
            }
            ["play", rate, has_spent_keys, nodes, seed] => {
                let load = Load { rate: number(rate), has_spent_keys: has_spent_keys == "true" };
                playing.abort_all();
                playing.spawn_on(Arc::clone(&service).play(load.requests(number(nodes), number(seed))), &handle);
            }
            _ => assert_eq!(line, "read", "unknown command"),
        }
        Counters::print(limiter);
    }
}
