//! Handles with different timeouts share one connection to a slow Redis.

use std::time::{Duration, Instant};

use peerlimit::{
    Exact, Limiter, OnTimeout, Quota, RateLimiter as _,
    stores::redis::{Builder, Redis},
};
use peerlimit_testkit::ports::free_port;
use tokio::{task::JoinSet, time::sleep};

use crate::redis::support::{self, Raw};

use super::{
    MONTH, admitted, clock, impatient, is_waiting, monthly,
    network::{Network, cluster_behind_a_network},
    skip, stored, strict, used,
};

const PATIENCE: Duration = Duration::from_secs(20);
/// Three times the default timeout.
const SLOW: Duration = Duration::from_millis(150);

fn patient(handle: &Exact) -> Exact {
    handle.clone().timeout(PATIENCE).unwrap()
}

/// Sends concurrent requests for one key, and returns how many have passed.
async fn burst(handle: &Exact, key: &str, requests: usize) -> usize {
    let callers: JoinSet<_> = (0..requests).map(|_| handle.decide(key.as_bytes(), 1)).collect();
    callers.join_all().await.iter().filter(|answer| answer.unwrap().allowed).count()
}

#[tokio::test]
async fn short_timeout_opens_no_breaker_for_a_long_one() {
    for neighbour in ["searches", "tokens"] {
        let server = support::start();
        let mut passed = 0;
        for _node in 0..3 {
            let network = Network::to(&server, Duration::ZERO);
            let redis = Redis::builder(network.url()).build().unwrap();
            let limiter = Limiter::local_with_clock(monthly(100), clock());
            let handle = |name| limiter.scope(name, monthly(100)).exact().stored_in(&redis);
            let tokens = patient(&handle("tokens"));
            assert_eq!(used(&tokens, "eve").await, 0);
            network.set_round_trip(SLOW);
            burst(&handle(neighbour), "bob", 5).await;
            passed += burst(&tokens, "ann", 100).await;
        }
        assert_eq!(passed, 100, "beside {neighbour}");
    }
}

#[tokio::test]
async fn breaker_closes_although_redis_is_slower_than_the_timeout_of_the_builder() {
    let server = support::start();
    let network = Network::to(&server, Duration::ZERO);
    let handle = patient(&stored(&Redis::builder(network.url()).build().unwrap(), monthly(100)));
    assert_eq!(burst(&stored(&support::redis_at(&server), monthly(100)), "ann", 100).await, 100);
    assert_eq!(used(&handle, "bob").await, 0);
    network.hold_answers();
    tokio::join!(burst(&handle, "bob", 5), async {
        sleep(Duration::from_millis(10)).await;
        skip(PATIENCE).await;
    });
    network.set_round_trip(SLOW);
    network.release_answers();
    // Only a closed breaker lets two concurrent calls wait for Redis. Steady calls replace each probe that expires.
    let mut callers = JoinSet::new();
    support::eventually("a closed breaker", async || {
        let mut waiting = 0;
        for _ in 0..2 {
            let mut call = handle.peek(b"eve");
            if is_waiting(&mut call) {
                waiting += 1;
                callers.spawn(call);
            }
        }
        waiting == 2
    })
    .await;
    assert_eq!(burst(&handle, "ann", 100).await, 0);
}

/// Opens the breaker of a quiet scope, lets a neighbour use Redis, and sends a burst for a key with three permits.
async fn assert_burst_asks_redis_after(neighbour: impl AsyncFn(&Redis)) {
    let server = support::start();
    let redis = support::redis_at(&server);
    let quota = Quota::per_day(10);
    let quiet = patient(&stored(&redis, quota));
    assert_eq!(burst(&stored(&support::redis_at(&server), quota), "ann", 7).await, 7);
    assert_eq!(used(&quiet, "bob").await, 0);
    server.stop();
    tokio::time::pause();
    burst(&quiet, "bob", 5).await;
    tokio::time::resume();
    server.resume();
    // The cool-off.
    sleep(Duration::from_millis(600)).await;
    neighbour(&redis).await;
    assert_eq!(burst(&quiet, "ann", 20).await, 3);
}

#[tokio::test]
async fn answer_to_another_scope_ends_the_outage_of_a_quiet_scope() {
    for (timeout, policy) in [(PATIENCE / 2, OnTimeout::Decide), (PATIENCE * 2, OnTimeout::Fail)] {
        assert_burst_asks_redis_after(async |redis| {
            let busy = stored(redis, monthly(100)).timeout(timeout).unwrap().on_timeout(policy);
            assert_eq!(admitted(&busy, "eve", 1).await, 1);
        })
        .await;
    }
}

#[tokio::test]
async fn answer_to_a_limiter_for_a_single_quota_ends_the_outage_of_a_quiet_scope() {
    assert_burst_asks_redis_after(async |redis| {
        assert_eq!(admitted(&redis.token_bucket("api", Quota::per_day(1)), "eve", 1).await, 1);
    })
    .await;
}

#[tokio::test]
async fn callers_of_each_timeout_stop_waiting_for_a_dead_redis() {
    let server = support::start();
    let handle = stored(&support::redis_at(&server), monthly(100));
    assert_eq!(used(&handle, "ann").await, 0);
    server.stop();
    tokio::time::pause();
    for millis in [50, 70, 120, 1_000] {
        let handle = handle.clone().timeout(Duration::from_millis(millis)).unwrap();
        let mut last_call = Instant::now();
        for _ in 0..5 {
            last_call = Instant::now();
            let mut call = handle.decide(b"ann", 1);
            assert!(is_waiting(&mut call), "{millis} ms");
            assert!(call.await.unwrap().allowed);
        }
        // The breaker has the real clock, so a stall of the machine can outlast its shortest cool-off.
        let skips_redis = !is_waiting(&mut handle.decide(b"ann", 1));
        assert!(skips_redis || last_call.elapsed() >= Duration::from_millis(400), "{millis} ms");
    }
}

async fn assert_timeouts_keep_the_connection(network: &Network, builder: Builder) {
    // A server counts as silent after two seconds.
    let handle = strict(&builder.timeout(Duration::from_secs(1)).build().unwrap(), MONTH);
    assert_eq!(used(&handle, "ann").await, 0);
    let connections = network.connections();
    network.set_round_trip(SLOW);
    for _ in 0..25 {
        let _late = impatient(&handle).usage("ann").await;
        sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(admitted(&handle, "ann", 1).await, 1);
    assert_eq!(network.connections(), connections);
}

#[tokio::test]
async fn short_timeout_keeps_the_connection_to_a_slow_server() {
    let server = support::start();
    let network = Network::to(&server, Duration::ZERO);
    assert_timeouts_keep_the_connection(&network, Redis::builder(network.url())).await;
}

#[tokio::test]
async fn short_timeout_keeps_the_connection_to_a_slow_cluster() {
    let (_server, network, _) = cluster_behind_a_network().await;
    assert_timeouts_keep_the_connection(&network, Redis::cluster([network.url()])).await;
}

#[tokio::test]
async fn short_timeout_leaves_a_slow_server_that_has_become_a_replica() {
    let servers = [support::start(), support::start()];
    let network = Network::to(&servers[0], Duration::ZERO);
    let builder = Redis::builder(network.url()).or(support::url(&servers[1]));
    let handle = strict(&support::with_long_timeouts(builder).build().unwrap(), MONTH);
    assert_eq!(admitted(&handle, "ann", 1).await, 1);
    network.set_round_trip(4 * SLOW);
    let _ok: String = Raw::connect(&servers[0]).await.ask(&format!("REPLICAOF 127.0.0.1 {}", free_port())).await;
    let quick = handle.timeout(Duration::from_millis(50)).unwrap();
    support::eventually("the new master", async || quick.check("ann").await.is_ok()).await;
}

#[tokio::test]
async fn long_timeout_connects_to_a_cluster_that_is_slower_than_the_timeout_of_the_builder() {
    let (_server, network, _) = cluster_behind_a_network().await;
    network.set_round_trip(SLOW);
    let handle = strict(&Redis::cluster([network.url()]).build().unwrap(), MONTH);
    assert_eq!(admitted(&handle, "ann", 1).await, 1);
}

#[tokio::test(start_paused = true)]
async fn health_names_the_failing_scope_with_the_longest_timeout() {
    let server = support::start();
    server.stop();
    let redis = support::builder(&server).build().unwrap();
    let clock = clock();
    let limiter = Limiter::local_with_clock(monthly(100), clock.clone());
    let handle = |name| limiter.scope(name, monthly(100)).exact().stored_in(&redis);
    handle("tokens").usage("ann").await.unwrap_err();
    for expected in ["tokens", "searches"] {
        clock.advance(Duration::from_secs(5));
        impatient(&handle("searches")).usage("ann").await.unwrap_err();
        assert!(limiter.health().to_string().contains(expected), "{}", limiter.health());
    }
}

#[tokio::test]
async fn short_timeout_costs_a_waiting_caller_no_second_round_trip() {
    let server = support::start();
    let handle = strict(&support::redis_at(&server), MONTH);
    assert_eq!(used(&handle, "ann").await, 0);
    server.stop();
    impatient(&handle).usage("bob").await.unwrap_err();
    server.resume();
    assert_eq!(used(&handle, "ann").await, 0);
    let mut raw = Raw::connect(&server).await;
    let before = raw.calls("evalsha").await;
    handle.until_ready("ann").await.unwrap();
    assert_eq!(raw.calls("evalsha").await - before, 1);
}
