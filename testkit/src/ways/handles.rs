//! The handles of one way on one node.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use peerlimit::{
    Clock, Configured, DynRateLimiter, Exact, Limiter, OnTimeout, Quota, Scope,
    stores::{failover::Failover, memcached::FixedWindow, redis::Redis},
};

use super::{
    settings::{self, AMPLE, LONG_TIMEOUT, PLAN, SCOPE_LIMIT},
    way::{Feature, Handle, Kind, Mode, Way},
    wrappers::{Awaiting, DeadStore, Forwarding},
};

/// Real servers, which all ways share.
pub struct Stores {
    redis: Redis,
    memcached: String,
    /// The number of prefixes that are in use. It guards no data, so `Relaxed` is enough.
    prefixes: AtomicU64,
}

impl Stores {
    /// Takes the URL of Redis, and the address of memcached.
    pub fn new(redis: String, memcached: String) -> Self {
        let redis = Redis::builder(redis).timeout(LONG_TIMEOUT).build().unwrap();
        Self { redis, memcached, prefixes: AtomicU64::new(0) }
    }

    fn new_prefix(&self) -> String {
        format!("way{}", self.prefixes.fetch_add(1, Relaxed))
    }

    /// Returns a Redis without counts.
    fn empty_redis(&self) -> Redis {
        self.redis.with_prefix(self.new_prefix()).unwrap()
    }

    /// Returns the store's limiter that counts like a scope with the way's quota.
    fn bare_limiter(&self, way: &Way) -> DynRateLimiter {
        let period = settings::quota(way, SCOPE_LIMIT).period();
        let quota = Quota::new(SCOPE_LIMIT, period).unwrap();
        match way.kind {
            Kind::Bucket => DynRateLimiter::new(self.empty_redis().token_bucket("bare", quota)),
            Kind::Sliding => DynRateLimiter::new(self.empty_redis().sliding_log("bare", quota)),
            Kind::Fixed => {
                let window = FixedWindow::builder("bare", quota).server(&self.memcached).prefix(self.new_prefix());
                DynRateLimiter::new(window.timeout(LONG_TIMEOUT).build().unwrap())
            }
        }
    }
}

/// The handles of one limit, as a service creates them at its start.
#[derive(Clone)]
pub struct Handles {
    pub scope: Scope,
    pub exact: Exact,
    pub configured: Configured,
    /// The limiter that wrappers get: `configured`, or a store's own limiter.
    pub erased: DynRateLimiter,
}

impl Handles {
    /// Returns the handles of the limit under test. `stores` is `None` if its counts are in memory.
    pub fn of_limit(way: &Way, node: &Limiter, name: &str, stores: Option<&Stores>) -> Self {
        let mut scope = node.existing_scope(name).unwrap();
        let mut configured = node.configured(name).unwrap();
        if way.feature == Feature::Plan {
            scope = scope.plan(PLAN).unwrap();
            configured = configured.plan(PLAN).unwrap();
        }
        let mut exact = scope.exact();
        if !way.setup.is_from_file() && way.mode != Mode::Approximate {
            exact = with_mode(way, exact);
            configured = exact.clone().into();
        }
        let handles = Self::new(scope, exact, configured);
        match stores {
            Some(stores) if way.is_bare() => Self { erased: stores.bare_limiter(way), ..handles },
            Some(stores) => handles.stored_in(&stores.empty_redis()),
            None => handles,
        }
    }

    /// Returns the handles of the ample limit beside the scope `name`.
    pub fn of_ample_limit(way: &Way, node: &Limiter, name: &str, stores: Option<&Stores>) -> Self {
        let scope = node.scope(&settings::ample_name(name), AMPLE);
        let handles = Self::new(scope.clone(), scope.exact(), scope.into());
        match stores {
            // The other handles leave it in memory, so that both mixes occur.
            Some(stores) if way.handle == Handle::Exact => handles.stored_in(&stores.empty_redis()),
            _ => handles,
        }
    }

    fn new(scope: Scope, exact: Exact, configured: Configured) -> Self {
        Self { scope, exact, erased: DynRateLimiter::new(configured.clone()), configured }
    }

    fn stored_in(self, redis: &Redis) -> Self {
        Self::new(self.scope, self.exact.stored_in(redis), self.configured.stored_in(redis))
    }

    /// Returns the limit in the wrapper that `handle` names. Its type is erased, so that the middleware compiles once
    /// for all wrappers.
    pub fn wrapped(&self, handle: Handle, node: &Limiter, clock: &Clock) -> DynRateLimiter {
        let failover = |primary: DynRateLimiter, fallback: DynRateLimiter| {
            let builder = Failover::builder(primary, fallback).timeout(LONG_TIMEOUT).clock(clock.clone());
            DynRateLimiter::new(builder.build().unwrap())
        };
        let limit = self.erased.clone();
        match handle {
            Handle::DynScope => DynRateLimiter::new(self.scope.clone()),
            Handle::Dyn => limit,
            Handle::Primary => failover(limit, DynRateLimiter::new(node.scope("fallback", AMPLE))),
            Handle::Fallback => failover(DynRateLimiter::new(DeadStore), limit),
            Handle::Forwarding => DynRateLimiter::new(Forwarding(limit)),
            Handle::Awaiting => DynRateLimiter::new(Awaiting(limit)),
            Handle::Limiter | Handle::Scope | Handle::Exact | Handle::Configured => panic!("{handle:?} is no wrapper"),
        }
    }
}

/// Sets in code what the setting `exact` of the way's file would set.
fn with_mode(way: &Way, mut exact: Exact) -> Exact {
    if way.play.is_in_real_time() {
        exact = exact.timeout(LONG_TIMEOUT).unwrap();
    }
    match way.mode {
        Mode::Approximate | Mode::Exact => exact,
        Mode::MostlyLocal => exact.mostly_local(),
        Mode::Refuse => exact.on_timeout(OnTimeout::Refuse),
        Mode::Fail => exact.on_timeout(OnTimeout::Fail),
    }
}
