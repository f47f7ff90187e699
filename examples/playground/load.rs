//! The load of a node: requests at a steady rate.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use peerlimit::{Exact, Limiter, Quota, RateLimiter as _};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, MissedTickBehavior, interval},
};

use crate::command::Limit;

/// The key of all requests.
pub(crate) const KEY: &str = "hot";
/// Limits the backlog after a stall: requests that are overdue by more than this are skipped.
const MAX_CATCH_UP: Duration = Duration::from_millis(200);
/// A request is late if it starts this long after it was due. The timers of Windows alone can take 16 ms.
const LATE: Duration = Duration::from_millis(20);

/// The load of a node, and counts of its requests. These values are kept when the node restarts.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    /// Requests per second.
    pub(crate) rate: AtomicU32,
    pub(crate) offered: AtomicU64,
    pub(crate) admitted: AtomicU64,
    /// The requests that have waited for a core. The gossip shares these cores, so it is late too.
    pub(crate) late: AtomicU64,
}

/// A single bucket that decides on the requests of all nodes, for comparison.
#[derive(Debug)]
pub(crate) struct Central {
    bucket: Limiter,
    pub(crate) admitted: AtomicU64,
}

impl Central {
    pub(crate) fn new(quota: Quota) -> Self {
        Self { bucket: Limiter::local(quota), admitted: AtomicU64::new(0) }
    }
}

/// The limiters of a running node.
#[derive(Clone, Debug)]
pub(crate) struct Limiters {
    pub(crate) shared: Limiter,
    /// The exact version of the `shared` limiter. It uses the same buckets, but forwards requests to the key's owner.
    pub(crate) exact: Exact,
    pub(crate) mostly_local: Exact,
    pub(crate) separate: Limiter,
}

impl Limiters {
    async fn allow(&self, limit: Limit) -> bool {
        match limit {
            Limit::Shared => self.shared.allow(KEY),
            Limit::Exact => self.exact.decide(KEY.as_bytes(), 1).await.is_ok_and(|decision| decision.allowed),
            Limit::MostlyLocal => self.mostly_local.check(KEY).await.is_ok_and(|decision| decision.allowed),
            Limit::Separate => self.separate.allow(KEY),
        }
    }

    /// Returns the permits that remain in the node's bucket.
    pub(crate) fn level(&self, limit: Limit) -> u64 {
        let limiter = if limit == Limit::Separate { &self.separate } else { &self.shared };
        limiter.peek(KEY).remaining
    }
}

/// Sends requests to a node forever. First waits until the node is ready, like a load balancer.
pub(crate) async fn offer(
    limiters: Limiters,
    limit: watch::Receiver<Limit>,
    traffic: Arc<Traffic>,
    central: Arc<Central>,
    seed: u64,
) {
    limiters.shared.ready().await;
    let mut ticks = interval(Duration::from_millis(1));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut pace = Pace::new(seed);
    let mut last = ticks.tick().await;
    // Killing the node drops this set, which cancels the pending requests.
    let mut requests = JoinSet::new();
    loop {
        ticks.tick().await;
        let now = Instant::now();
        let due = pace.due(now.duration_since(last), traffic.rate.load(Relaxed));
        let due_since = std::mem::replace(&mut last, now);
        let limit = *limit.borrow();
        for _ in 0..due {
            traffic.offered.fetch_add(1, Relaxed);
            let (limiters, traffic, central) = (limiters.clone(), Arc::clone(&traffic), Arc::clone(&central));
            requests.spawn(async move {
                traffic.late.fetch_add((due_since.elapsed() > LATE).into(), Relaxed);
                let is_admitted = limiters.allow(limit).await;
                traffic.admitted.fetch_add(is_admitted.into(), Relaxed);
                central.admitted.fetch_add(central.bucket.allow(KEY).into(), Relaxed);
            });
        }
        while requests.try_join_next().is_some() {}
    }
}

/// Schedules requests at a fixed rate with jitter: one per interval, at a random offset. Without jitter, the nodes
/// would always send in the same order, and the same node would win every new permit.
#[derive(Debug)]
struct Pace {
    rng: StdRng,
    /// Progress through the current interval: 0 at its start, 1 at its end, and negative before it starts.
    position: f64,
    /// When the next request is due, as a random fraction of the interval.
    due_at: f64,
}

impl Pace {
    fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let due_at = rng.random();
        Self { rng, position: 0.0, due_at }
    }

    /// Returns the number of requests that became due since the last call. `passed` is the time since that call.
    fn due(&mut self, passed: Duration, rate: u32) -> u32 {
        self.position += passed.min(MAX_CATCH_UP).as_secs_f64() * f64::from(rate);
        let mut due = 0;
        while self.position >= self.due_at {
            due += 1;
            self.position -= 1.0;
            self.due_at = self.rng.random();
        }
        due
    }
}
