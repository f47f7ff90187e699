//! Exact scopes in which Redis owns all keys. The node still supplies the terms: rules, bans and the calendar.
//!
//! The node's buckets count only what Redis did not decide: before the move to Redis, and during outages. Each call in a
//! window passes that *local count* to Redis, which adds its growth. Repeating this is harmless, so it needs no queue.

mod calls;
mod last_counts;
mod outage;

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::{Mutex, RwLock};

use crate::{
    bucket::Timestamp,
    gossip::{Problem, ProblemKind},
    limiter::Scope,
    stores::redis::{Redis, RedisError},
    table::Owner,
};

use super::Exact;

use last_counts::LastCounts;

/// The store of a handle.
#[derive(Debug)]
pub(super) struct Store {
    redis: Redis,
    /// See [`Redis::key_space`].
    key_space: u64,
    last_counts: Arc<Mutex<LastCounts>>,
}

/// A key on a handle with a store.
pub(in crate::limiter) struct StoredKey<'a> {
    exact: &'a Exact,
    store: &'a Arc<Store>,
    key: &'a [u8],
}

/// What all handles with a store share within one limiter.
#[derive(Debug, Default)]
pub(in crate::limiter) struct StoredScopes {
    by_name: RwLock<BTreeMap<&'static str, Arc<Mutex<LastCounts>>>>,
    /// Only a statistic, so `Relaxed` is enough.
    failures: AtomicU64,
    /// The time, the scope and the cause.
    last_failure: Mutex<Option<(Timestamp, &'static str, RedisError)>>,
}

impl Exact {
    /// Returns a handle whose counts are in Redis, which then owns all keys. Needs the feature `redis`.
    ///
    /// Quotas, rules, bans and metrics stay those of the scope, which may belong to a
    /// [local limiter](crate::Limiter::local). All processes with the same scope name and prefix share the counts, so
    /// keep each scope under one prefix. [The guide](crate::guide::stores) describes the move, and outages.
    ///
    /// **Use only this handle for the scope's counts.** Any other sees those of the node, and logs a warning, once.
    ///
    /// ```no_run
    /// use peerlimit::{Limiter, OnTimeout, Quota, Window, stores::redis::Redis};
    ///
    /// # async fn run(limiter: Limiter) -> Result<(), Box<dyn std::error::Error>> {
    /// let redis = Redis::builder("redis://127.0.0.1/").build()?;
    /// let tokens = limiter.scope("tokens", Quota::per_calendar(2_000, Window::Month));
    /// let tokens = tokens.exact().stored_in(&redis).on_timeout(OnTimeout::Refuse);
    /// let decision = tokens.with_limit(5_000)?.check_n("acme", 400).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Failures
    ///
    /// [`on_timeout`](Self::on_timeout) applies to every failure of Redis. [`timeout`](Self::timeout) replaces that of
    /// `redis`; for a Redis Cluster, it can only shorten it. Calls must be awaited on a tokio runtime with timers.
    /// The key `exact` of a configuration file sets a timeout too, 50 ms by default.
    ///
    /// | without Redis | `Decide` | `Refuse` | `Fail` |
    /// |---|---|---|---|
    /// | a request or a peek | the node decides | refused | an error |
    /// | a charge | the node counts it | the node counts it | an error |
    /// | a refund | lowers the node's count, unless it has timed out | dropped | an error |
    /// | `usage`, `reset` | an error | an error | an error |
    ///
    /// With `Decide`, calls skip Redis for half a second after five failures, and for up to six seconds if it flaps.
    ///
    /// Redis adds the growth of the nodes' count for a window. So a later refund on a node does not reach it. If all
    /// nodes lose that count, Redis misses as many permits of the next outage.
    ///
    /// # Differences from other scopes
    ///
    /// - A node refuses a spent window from memory for 200 ms, and sees a reset or refund by another node that late.
    /// - Nodes take no turns at waiting, and a caller learns only at the front of its queue that it waits too long.
    /// - A token bucket keeps its whole debt after `set_quota`, as after a change of plan. It forgets its rate a minute
    ///   after it is full. A key that alternates between two quotas causes no warning.
    /// - A window uses the node's clock, and a token bucket that of Redis. Neither shares its count with a
    ///   [`RedisLimiter`](crate::stores::redis::RedisLimiter).
    /// - A sliding window is a [sliding log](Redis::sliding_log), which takes memory for each request, and returns each
    ///   permit on time. Like a token bucket, it starts anew after the move, and gets no permits from an outage.
    pub fn stored_in(self, redis: &Redis) -> Self {
        let last_counts = self.scope.shared.stored.register(&self.scope);
        let store = Store { redis: redis.clone(), key_space: redis.key_space(), last_counts };
        let timeout = if self.is_timeout_set { self.timeout } else { redis.timeout() };
        Self { store: Some(Arc::new(store)), timeout, ..self }
    }

    #[inline]
    pub(in crate::limiter) fn stored<'a>(&'a self, key: &'a [u8]) -> Option<StoredKey<'a>> {
        self.store.as_ref().map(|store| StoredKey { exact: self, store, key })
    }
}

impl StoredScopes {
    /// How long a failure is reported. It needs no success to end, because an unhealthy node may get no requests.
    const PROBLEM_LASTS: Duration = Duration::from_secs(10);

    /// Marks a scope as stored, and returns what its handles share.
    fn register(&self, scope: &Scope) -> Arc<Mutex<LastCounts>> {
        if let Some(known) = self.by_name.read().get(scope.name()) {
            return Arc::clone(known);
        }
        Arc::clone(self.by_name.write().entry(scope.name()).or_insert_with(|| {
            scope.spec.controls().replace_expects(Owner::Store, true);
            Arc::default()
        }))
    }

    pub(in crate::limiter) fn has_failed_lately(&self, now: Timestamp) -> bool {
        self.last_failure.lock().as_ref().is_some_and(|(at, ..)| now.saturating_since(*at) < Self::PROBLEM_LASTS)
    }

    fn note_failure(&self, scope: &'static str, error: &RedisError, now: Timestamp) {
        self.failures.fetch_add(1, Relaxed);
        *self.last_failure.lock() = Some((now, scope, error.clone()));
    }

    /// Returns the number of calls that have failed, or have skipped Redis.
    pub(in crate::limiter) fn failures(&self) -> u64 {
        self.failures.load(Relaxed)
    }

    pub(in crate::limiter) fn problem(&self, now: Timestamp) -> Option<Problem> {
        let (at, scope, error) = self.last_failure.lock().clone()?;
        (now.saturating_since(at) < Self::PROBLEM_LASTS).then(|| {
            let description = format!("the store of scope {scope:?} fails, so on_timeout applies ({error})");
            Problem::new(ProblemKind::StoreFailing, description, "check Redis and the network, or raise the timeout")
        })
    }
}
