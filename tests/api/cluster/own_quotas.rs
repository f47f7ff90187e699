//! Quotas that callers name with each request, in a cluster.

use std::time::Duration;

use peerlimit::{
    OnTimeout, Quota, RateLimiter as _, Window,
    http::{ByResponse, RateLimitLayer, key},
    keys,
};
use peerlimit_testkit::{
    http::{behind, request, send},
    log::Log,
    virtual_net::{TIMEOUT, delivered, lone_node},
    wait_async::eventually,
};
use tokio::time::{sleep, timeout};

use super::turns::cluster;

const DAILY: Quota = Quota::per_day(100);
const PATIENCE: Duration = Duration::from_secs(2);

#[tokio::test(start_paused = true)]
async fn node_that_never_had_the_former_quota_keeps_the_count() {
    let nodes = cluster::<2>(Quota::per_second(5)).await;
    let on = |node: usize, count| nodes[node].default_scope().with_quota(Quota::per_day(count)).unwrap();
    assert!(on(0, 20).check_n("acme", 20).allowed);
    delivered("the count has arrived", || on(1, 25).usage("acme").used == 20).await;
    assert!(!on(1, 2).allow("acme"));
    assert_eq!((0..9).filter(|_| on(1, 25).allow("acme")).count(), 5);
}

#[tokio::test(start_paused = true)]
async fn owner_applies_the_quota_of_each_request() {
    let nodes = cluster::<2>(Quota::per_second(5)).await;
    let kinds: [fn(u64) -> Quota; 2] = [Quota::per_day, |count| Quota::per_calendar(count, Window::Year)];
    for (name, policy) in [("decide", OnTimeout::Decide), ("fail", OnTimeout::Fail)] {
        let [api, peer] = nodes.each_ref().map(|node| node.scope(name, Quota::per_second(5)));
        let exact = api.exact().timeout(TIMEOUT).unwrap().on_timeout(policy);
        for number in 0..24 {
            let (key, quota, used) = (keys::number(number), kinds[number as usize % 2], 20 + number);
            let check = async |quota, cost| exact.with_quota(quota).unwrap().check_n(&key, cost).await.unwrap();
            assert!(check(quota(used), used).await.allowed);
            assert!(!check(quota(2), 1).await.allowed);
            assert!(check(quota(used + 5).refuse_all(), 1).await.is_impossible());
            let raised = check(quota(used + 5), 1).await;
            assert_eq!((raised.remaining, raised.limit, raised.policy), (4, used + 5, name), "key {number}");
            assert_eq!(exact.with_quota(quota(used + 5)).unwrap().peek(&key).await.unwrap().remaining, 4);
        }
        // The owner decides even the first request under a quota, so it counts before any update could arrive.
        for number in 100..120 {
            let (key, quota) = (keys::number(number), Quota::per_day(number));
            assert!(exact.with_quota(quota).unwrap().check(&key).await.unwrap().allowed);
            let on_peer = peer.exact().timeout(TIMEOUT).unwrap().with_quota(quota).unwrap();
            assert_eq!(on_peer.usage(&key).await.unwrap().used, 1, "{name}, key {number}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn refusal_under_one_quota_is_not_repeated_under_another() {
    let nodes = cluster::<2>(Quota::per_second(5)).await;
    let exact = nodes[0].default_scope().exact().timeout(TIMEOUT).unwrap();
    let [daily, hourly] = [Quota::per_day(1), Quota::per_hour(1)].map(|quota| exact.with_quota(quota).unwrap());
    assert!(daily.check("acme").await.unwrap().allowed && !daily.check("acme").await.unwrap().allowed);
    delivered("the count has arrived", || nodes[0].usage("acme").used == 1).await;
    assert!(hourly.check("acme").await.unwrap().retry_after.unwrap() <= Duration::from_secs(3_600));
}

#[tokio::test(start_paused = true)]
async fn owner_keeps_the_count_in_plain_and_refusing_calls() {
    let (log, fast) = (Log::default(), Quota::per_second(1_000_000).burst(5));
    let (_guard, nodes) = (log.capture_thread(), cluster::<2>(fast).await);
    let yearly = Quota::per_calendar(100, Window::Year);
    for (name, of_scope, quota) in
        [("open", fast, DAILY), ("closed", fast.refuse_all(), DAILY), ("year", yearly.refuse_all(), yearly)]
    {
        // The other node owns half of the keys, and knows the scope only from this one.
        let plain = nodes[0].scope(name, of_scope).exact().timeout(TIMEOUT).unwrap().on_timeout(OnTimeout::Fail);
        let [named, suspended] = [quota, of_scope.refuse_all()].map(|quota| plain.with_quota(quota).unwrap());
        for key in (0..16).map(keys::number) {
            assert!(!of_scope.refuses_all() || plain.check(&key).await.unwrap().is_impossible());
            assert!(named.check_n(&key, 60).await.unwrap().allowed);
            assert!(!plain.peek(&key).await.unwrap().allowed);
            assert!(!of_scope.refuses_all() || plain.check(&key).await.unwrap().is_impossible());
            assert!(suspended.check(&key).await.unwrap().is_impossible());
            for handle in [&plain, &suspended] {
                assert_eq!(handle.charge(&key, 20).await.unwrap().remaining, 0);
                assert_eq!(handle.refund(&key, 5).await.unwrap().remaining, 0);
            }
            assert_eq!(named.usage(&key).await.unwrap().used, 90, "{name}");
        }
        assert_eq!(log.take().matches("names no quota").count(), usize::from(of_scope.refuses_all()), "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn waiter_gets_its_turn_after_a_slower_quota() {
    let nodes = cluster::<2>(Quota::per_second(20).burst(2)).await;
    for key in (0..8).map(keys::number) {
        assert!(nodes[0].default_scope().with_quota(DAILY).unwrap().check_n(&key, 100).allowed);
        delivered("the count has arrived", || !nodes[1].peek(&key).allowed).await;
        // As in one process, all 100 permits refill at the new rate.
        timeout(Duration::from_millis(5_200), nodes[1].until_ready(&key)).await.unwrap().unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn count_failures_moves_the_bucket_of_the_owner() {
    let nodes = cluster::<2>(DAILY).await;
    for name in ["a", "b", "c", "d", "e", "f"] {
        let [exact, _] = nodes.each_ref().map(|node| node.scope(name, Quota::per_second(1_000).burst(5)).exact());
        let exact = exact.timeout(TIMEOUT).unwrap();
        assert!(exact.with_quota(DAILY).unwrap().check_n("", 100).await.unwrap().allowed);
        let (service, _) = behind(&RateLimitLayer::new(exact, key::same()).by_response(ByResponse::count_failures()));
        let admitted = async {
            while send(&service, request(&[])).await.status != 200 {
                sleep(Duration::from_millis(20)).await;
            }
        };
        timeout(PATIENCE, admitted).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn peer_reports_that_the_quotas_are_used_up() {
    let nodes = cluster::<2>(DAILY).await;
    let handle = |node: usize, burst| nodes[node].default_scope().with_quota(DAILY.burst(burst));
    let mut bursts = 1..=peerlimit::Scope::MAX_QUOTAS as u64;
    assert!(bursts.clone().all(|burst| handle(0, burst).unwrap().allow(keys::number(burst))));
    eventually("the counts have arrived", || bursts.clone().all(|key| nodes[1].usage(keys::number(key)).used == 1))
        .await;
    let restored = lone_node(peerlimit::Limiter::builder(DAILY).restore(nodes[1].snapshot())).await;
    for node in [&nodes[0], &nodes[1], &restored] {
        assert!(!node.health().quotas_full);
        assert!(node.default_scope().with_quota(Quota::per_hour(7)).is_err() && node.health().quotas_full);
    }
    assert!(bursts.all(|burst| handle(1, burst).is_ok()));
}
