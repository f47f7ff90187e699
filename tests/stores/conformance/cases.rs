//! The implementations under test.

use std::{
    sync::Mutex,
    time::{Duration, Instant},
};

use peerlimit::{
    Exact, Limiter, ManualClock, OnTimeout, Quota, RateLimiter as _, Scope, StaticDiscoverer,
    stores::{
        failover::{Failover, State},
        memcached::FixedWindow,
        redis::{Redis, RedisLimiter},
    },
};
use peerlimit_testkit::{ports::free_port, servers::Server};

use super::{Case, Return};

use crate::{memcached, redis::support};

/// The time at which a test began, for tests that run in real time.
struct Real(Instant);

impl Real {
    fn new() -> Self {
        Self(Instant::now())
    }

    async fn pass(&self, time: Duration) {
        tokio::time::sleep(time).await;
    }
}

/// A gossiping limiter without peers.
pub struct Gossip(Real);

pub async fn gossip() -> Gossip {
    Gossip(Real::new())
}

impl Case for Gossip {
    type Limiter = Limiter;

    const RETURN: Return = Return::Steadily;

    async fn limiter(&self, _: &str, quota: Quota) -> Limiter {
        Limiter::builder(quota).bind("127.0.0.1:0".parse().unwrap()).start().await.unwrap()
    }

    async fn pass(&self, time: Duration) {
        self.0.pass(time).await;
    }

    fn elapsed(&self) -> Duration {
        self.0.0.elapsed()
    }

    fn policy_name(&self, _: &'static str) -> &'static str {
        ""
    }
}

pub struct Local(ManualClock, Mutex<Duration>);

pub async fn local() -> Local {
    Local(ManualClock::new(), Mutex::default())
}

impl Case for Local {
    type Limiter = Limiter;

    const RETURN: Return = Return::Steadily;

    async fn limiter(&self, _: &str, quota: Quota) -> Limiter {
        Limiter::local_with_clock(quota, self.0.clone())
    }

    async fn pass(&self, time: Duration) {
        self.0.advance(time);
        *self.1.lock().unwrap() += time;
    }

    fn elapsed(&self) -> Duration {
        *self.1.lock().unwrap()
    }

    fn policy_name(&self, _: &'static str) -> &'static str {
        ""
    }
}

/// A scope of a local limiter.
pub struct Scoped(Limiter, Local);

pub async fn scope() -> Scoped {
    let local = local().await;
    Scoped(local.limiter("", Quota::per_second(1)).await, local)
}

impl Case for Scoped {
    type Limiter = Scope;

    const RETURN: Return = Return::Steadily;

    async fn limiter(&self, name: &str, quota: Quota) -> Scope {
        self.0.scope(name, quota)
    }

    async fn pass(&self, time: Duration) {
        self.1.pass(time).await;
    }

    fn elapsed(&self) -> Duration {
        self.1.elapsed()
    }
}

/// An exact scope on two nodes. Each node owns about half of the keys.
pub struct ExactScope([Limiter; 2], Real);

pub async fn exact() -> ExactScope {
    let node = || Limiter::builder(Quota::per_second(1)).bind("127.0.0.1:0".parse().unwrap());
    let first = node().start().await.unwrap();
    let found = StaticDiscoverer::new([first.local_addr().unwrap().to_string()]);
    let other = node().discover(found).start().await.unwrap();
    other.ready().await;
    while first.members().len() < 2 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    // A key that moves refills late, by the delay of its last update. So wait until the new node has taken its keys.
    let [probe, _other] = [&first, &other].map(|node| node.scope("probe", Quota::per_day(1)).exact());
    for key in (0_u64..).take_while(|_| other.stats().published == 0) {
        assert!(probe.check(key.to_le_bytes()).await.unwrap().allowed);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    ExactScope([first, other], Real::new())
}

impl Case for ExactScope {
    type Limiter = Exact;

    const RETURN: Return = Return::Steadily;

    async fn limiter(&self, name: &str, quota: Quota) -> Exact {
        let [exact, _other] = self.0.each_ref().map(|node| node.scope(name, quota).exact());
        exact.timeout(Duration::from_secs(20)).unwrap().on_timeout(OnTimeout::Fail)
    }

    async fn pass(&self, time: Duration) {
        self.1.pass(time).await;
    }

    fn elapsed(&self) -> Duration {
        self.1.0.elapsed()
    }
}

/// A Redis server that no other test uses, and a connection to it.
struct Store(Redis, Real, #[expect(dead_code, reason = "the server runs until this is dropped")] Server);

impl Store {
    fn start() -> Self {
        let server = support::start();
        Self(support::redis_at(&server), Real::new(), server)
    }
}

pub struct RedisLog(Store);

pub async fn redis_log() -> RedisLog {
    RedisLog(Store::start())
}

impl Case for RedisLog {
    type Limiter = RedisLimiter;

    const RETURN: Return = Return::AsTheyLeft;

    async fn limiter(&self, name: &str, quota: Quota) -> RedisLimiter {
        self.0.0.sliding_log(name, quota)
    }

    async fn pass(&self, time: Duration) {
        self.0.1.pass(time).await;
    }

    fn elapsed(&self) -> Duration {
        self.0.1.0.elapsed()
    }
}

pub struct RedisBucket(Store);

pub async fn redis_bucket() -> RedisBucket {
    RedisBucket(Store::start())
}

impl Case for RedisBucket {
    type Limiter = RedisLimiter;

    const RETURN: Return = Return::Steadily;

    async fn limiter(&self, name: &str, quota: Quota) -> RedisLimiter {
        self.0.0.token_bucket(name, quota)
    }

    async fn pass(&self, time: Duration) {
        self.0.1.pass(time).await;
    }

    fn elapsed(&self) -> Duration {
        self.0.1.0.elapsed()
    }
}

/// Fixed windows on a memcached server that no other test uses.
pub struct Memcached(Server, Real);

pub async fn memcached() -> Memcached {
    Memcached(memcached::start(), Real::new())
}

impl Case for Memcached {
    type Limiter = FixedWindow;

    const RETURN: Return = Return::AtItsEnd;
    const COUNTS_REFUSALS: bool = true;

    async fn limiter(&self, name: &str, quota: Quota) -> FixedWindow {
        // Escape special characters, which the memcached limiter may reject in a name.
        let plain = |letter: char| match letter {
            'a'..='z' | '=' => letter.to_string(),
            other => format!("%{:x}", u32::from(other)),
        };
        memcached::limiter(&name.chars().map(plain).collect::<String>(), quota, &self.0)
    }

    /// Rounds the window up to whole seconds. The minimum is two, because memcached may end a window a second early.
    fn quota(&self, quota: Quota) -> Quota {
        let seconds = quota.refill_time().as_nanos().div_ceil(1_000_000_000).max(2);
        Quota::new(quota.burst_size(), Duration::from_secs(seconds.try_into().unwrap())).unwrap()
    }

    async fn pass(&self, time: Duration) {
        self.1.pass(time).await;
    }

    fn elapsed(&self) -> Duration {
        self.1.0.elapsed()
    }
}

/// A failover whose primary works.
pub struct OnPrimary(RedisBucket);

pub async fn failover_on_primary() -> OnPrimary {
    OnPrimary(redis_bucket().await)
}

impl Case for OnPrimary {
    type Limiter = Failover<RedisLimiter, Scope>;

    const RETURN: Return = Return::Steadily;

    async fn limiter(&self, name: &str, quota: Quota) -> Self::Limiter {
        let fallback = Limiter::local(quota).scope(name, quota);
        Failover::builder(self.0.limiter(name, quota).await, fallback).timeout(LONG_TIMEOUT).build().unwrap()
    }

    async fn pass(&self, time: Duration) {
        self.0.pass(time).await;
    }

    fn elapsed(&self) -> Duration {
        self.0.elapsed()
    }
}

/// A timeout that is long enough for slow answers on a busy host.
const LONG_TIMEOUT: Duration = Duration::from_secs(20);

/// A failover whose primary cannot be reached, so that its fallback decides.
pub struct OnFallback(Scoped);

pub async fn failover_on_fallback() -> OnFallback {
    OnFallback(scope().await)
}

impl Case for OnFallback {
    type Limiter = Failover<RedisLimiter, Scope>;

    const RETURN: Return = Return::Steadily;

    async fn limiter(&self, name: &str, quota: Quota) -> Self::Limiter {
        // No server listens on this port, so connections to it fail.
        let unreachable = Redis::builder(format!("redis://127.0.0.1:{}/", free_port())).build().unwrap();
        let fallback = self.0.limiter(name, quota).await;
        let failover = Failover::builder(unreachable.token_bucket(name, quota), fallback)
            .timeout(LONG_TIMEOUT)
            .cool_off(Duration::from_secs(3_600))
            .build()
            .unwrap();
        while failover.state() != State::Open {
            let _peeked = failover.peek(b"opens").await.unwrap();
        }
        failover
    }

    async fn pass(&self, time: Duration) {
        self.0.pass(time).await;
    }

    fn elapsed(&self) -> Duration {
        self.0.elapsed()
    }
}
