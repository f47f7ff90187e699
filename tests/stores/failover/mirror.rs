//! Tests that both limiters count the same requests, also if the fallback has to be awaited.

use std::time::Duration;

use peerlimit::{Limiter, OnTimeout, Op, Quota, RateLimiter, StaticDiscoverer, stores::failover::Failover};
use peerlimit_testkit::ports::free_port;
use tokio::time::{Instant, sleep};

use super::scripted::{FAILS, Mode, Scripted, WORKS, clock, pair};

use crate::{conformance::Answers as _, redis::support::eventually};

const DAILY: Quota = Quota::per_day(100);

/// The fallback admits 60 permits during an outage. Afterwards, it refuses requests that the primary admits.
async fn refuse_after_an_outage(store: &Scripted, fallback: impl RateLimiter + Send + Sync + 'static) {
    let failover = Failover::new(store.clone(), fallback);
    store.set(FAILS);
    assert!(failover.decided(b"user", 60).await.allowed);
    store.set(WORKS);
    for (cost, allowed) in [(50, false), (50, false), (1, true)] {
        assert_eq!(failover.decided(b"user", cost).await.allowed, allowed, "{cost}");
    }
    assert!(!failover.peeked(b"user", 50).await.allowed);
    assert_eq!(store.limiter().peek("user").remaining, 99);
}

#[tokio::test(start_paused = true)]
async fn request_refused_by_the_fallback_costs_the_primary_nothing() {
    let clock = clock();
    let (store, local) = pair(DAILY, &clock);
    refuse_after_an_outage(&store, local).await;
    let ((store, _), (awaited, _)) = (pair(DAILY, &clock), pair(DAILY, &clock));
    refuse_after_an_outage(&store, awaited).await;
}

#[tokio::test(start_paused = true)]
async fn refund_to_a_slow_primary_outlives_the_wait_of_the_caller() {
    let (store, local) = pair(DAILY, &clock());
    let failover = Failover::new(store.clone(), local);
    store.set(FAILS);
    assert!(failover.decided(b"user", 60).await.allowed);
    store.set(Mode::After(Duration::from_millis(40)));
    assert!(!failover.decided(b"user", 50).await.allowed);
    assert_eq!(store.limiter().peek("user").remaining, 50, "the caller waits for one timeout, not for the refund");
    sleep(Duration::from_millis(40)).await;
    assert_eq!(store.limiter().peek("user").remaining, 100);
}

#[tokio::test(start_paused = true)]
async fn awaited_fallback_is_charged_in_the_background() {
    let clock = clock();
    let ((store, _), (second, _)) = (pair(DAILY, &clock), pair(DAILY, &clock));
    let failover = Failover::new(store.clone(), second.clone());
    let _answers =
        (failover.decided(b"user", 70).await, failover.charged(b"user", 10).await, failover.refunded(b"user", 5).await);
    let _not_mirrored = (failover.peeked(b"user", 1).await, failover.decided(b"user", 30).await);
    assert_eq!(second.asked(), [Op::Decide { keep: 0 }, Op::Charge, Op::Refund]);
    second.set(Mode::Hangs);
    let begin = Instant::now();
    assert!(failover.decided(b"other", 1).await.allowed);
    assert!(begin.elapsed() < Duration::from_millis(50), "in virtual time, the caller waited for the fallback");
    sleep(Duration::from_millis(100)).await;
    second.set(WORKS);
    store.set(FAILS);
    assert_eq!(failover.passes(b"user").await, 25);
}

#[tokio::test]
async fn voucher_redeemed_in_the_store_is_refused_by_an_exact_fallback() {
    const LONG: Duration = Duration::from_secs(30);
    let (quota, addrs) = (Quota::per_day(1), [free_port(), free_port()].map(|port| format!("127.0.0.1:{port}")));
    let mut nodes = Vec::new();
    for addr in &addrs {
        let builder = Limiter::builder(quota).bind(addr.parse().unwrap()).discover(StaticDiscoverer::new(&addrs));
        nodes.push(builder.start().await.unwrap());
    }
    eventually("both nodes see each other", async || nodes.iter().all(|node| node.members().len() == 2)).await;
    let store = Scripted::new(Limiter::local(quota));
    let mut replicas = Vec::new();
    for node in &nodes {
        node.ready().await;
        let exact = node.default_scope().exact().timeout(LONG).unwrap().on_timeout(OnTimeout::Fail);
        replicas.push(Failover::builder(store.clone(), exact).timeout(LONG).build().unwrap());
    }
    let vouchers = (0..40_u8).map(|number| [number]);
    for voucher in vouchers.clone() {
        assert!(replicas[0].decided(&voucher, 1).await.allowed);
    }
    eventually("the fallback has all vouchers", async || vouchers.clone().all(|key| !nodes[0].peek(key).allowed)).await;
    store.set(FAILS);
    for voucher in vouchers {
        assert!(!replicas[1].decided(&voucher, 1).await.allowed, "{voucher:?}");
    }
}
