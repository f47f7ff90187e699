//! How long the limiters of a store wait without a `timeout`.

use std::time::Duration;

use peerlimit::{
    DynError, DynRateLimiter, Quota, RateLimiter as _,
    stores::{
        memcached::{FixedWindow, MemcachedError},
        redis::{Redis, RedisError},
    },
};
use peerlimit_testkit::servers::Server;
use tokio::time::sleep;

use crate::{
    memcached,
    redis::support::{self, eventually},
    stored::network::Network,
};

const QUOTA: Quota = Quota::per_day(1_000_000);

/// Returns each kind of server, with a limiter that reaches it through a network with this round trip.
fn stores(round_trip: Duration) -> [(Server, Network, DynRateLimiter); 2] {
    let [redis, memcached] = [support::start(), memcached::start()];
    let [to_redis, to_memcached] = [&redis, &memcached].map(|server| Network::to(server, round_trip));
    let bucket = Redis::builder(to_redis.url()).build().unwrap().token_bucket("api", QUOTA);
    let window = FixedWindow::builder("api", QUOTA).server(format!("127.0.0.1:{}", to_memcached.port)).build().unwrap();
    [(redis, to_redis, DynRateLimiter::new(bucket)), (memcached, to_memcached, DynRateLimiter::new(window))]
}

/// Returns the timeout after which a call has failed, or `None` after another error.
fn timeout_of(error: &DynError) -> Option<u128> {
    match (error.get().downcast_ref(), error.get().downcast_ref()) {
        (Some(RedisError::Timeout { after: timeout, .. }), _) | (_, Some(MemcachedError::Timeout { timeout, .. })) => {
            Some(timeout.as_millis())
        }
        _ => None,
    }
}

async fn until_it_answers(limiter: &DynRateLimiter) {
    eventually("the store answers", async || limiter.decide(b"ann", 1).await.is_ok()).await;
}

#[tokio::test]
async fn call_outlasts_a_stall_but_an_outage_delays_only_its_first_calls() {
    for (server, _network, limiter) in stores(Duration::ZERO) {
        // The second outage shows that an answer restores the long timeout.
        for _ in 0..2 {
            until_it_answers(&limiter).await;
            server.stop();
            assert_eq!(timeout_of(&limiter.decide(b"ann", 1).await.unwrap_err()), Some(500), "{limiter:?}");
            for _ in 0..5 {
                let error = limiter.decide(b"ann", 1).await.unwrap_err();
                assert!(timeout_of(&error).is_none_or(|millis| millis == 50), "{error}");
            }
            server.resume();
        }
    }
}

#[tokio::test]
async fn distant_store_answers_and_recovers_from_an_outage_under_load() {
    for (server, _network, limiter) in stores(Duration::from_millis(70)) {
        until_it_answers(&limiter).await;
        let busy = limiter.clone();
        let load = tokio::spawn(async move {
            for _ in 0..5_000 {
                tokio::spawn(busy.decide(b"bob", 1));
                sleep(Duration::from_millis(5)).await;
            }
        });
        server.stop();
        eventually("the short timeout applies", async || {
            limiter.decide(b"ann", 1).await.is_err_and(|error| timeout_of(&error) == Some(50))
        })
        .await;
        server.resume();
        until_it_answers(&limiter).await;
        load.abort();
    }
}

#[tokio::test]
async fn calls_keep_their_timeout_after_a_distant_store_has_closed_an_idle_connection() {
    for (_server, network, limiter) in stores(Duration::ZERO) {
        until_it_answers(&limiter).await;
        let before = network.connections();
        network.cut();
        network.hold_answers();
        eventually("a call connects again", async || {
            tokio::spawn(limiter.decide(b"ann", 1));
            network.connections() > before
        })
        .await;
        tokio::select! {
            biased;
            () = sleep(Duration::from_millis(150)) => {}
            answer = limiter.decide(b"ann", 1) => panic!("{limiter:?} has not waited for the store: {answer:?}"),
        }
    }
}
