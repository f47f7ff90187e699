//! Quotas that callers name with each request, on real nodes.

use std::time::Duration;

use peerlimit::{OnTimeout, Quota, RateLimiter as _, Window, keys};
use peerlimit_testkit::wait_async::eventually;

use super::turns::cluster;

#[tokio::test]
async fn node_that_never_had_the_former_quota_keeps_the_count() {
    let nodes = cluster::<2>(Quota::per_second(5)).await;
    let on = |node: usize, count| nodes[node].default_scope().with_quota(Quota::per_day(count)).unwrap();
    assert!(on(0, 20).check_n("acme", 20).allowed);
    eventually("the count has arrived", || on(1, 25).usage("acme").used == 20).await;
    assert!(!on(1, 2).allow("acme"));
    assert_eq!((0..9).filter(|_| on(1, 25).allow("acme")).count(), 5);
}

#[tokio::test]
async fn owner_applies_the_quota_of_each_request() {
    let nodes = cluster::<2>(Quota::per_second(5)).await;
    let kinds: [fn(u64) -> Quota; 2] = [Quota::per_day, |count| Quota::per_calendar(count, Window::Year)];
    for (name, policy) in [("decide", OnTimeout::Decide), ("fail", OnTimeout::Fail)] {
        let [api, peer] = nodes.each_ref().map(|node| node.scope(name, Quota::per_second(5)));
        let exact = api.exact().timeout(Duration::from_secs(60)).unwrap().on_timeout(policy);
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
            let on_peer = peer.exact().timeout(Duration::from_secs(60)).unwrap().with_quota(quota).unwrap();
            assert_eq!(on_peer.usage(&key).await.unwrap().used, 1, "{name}, key {number}");
        }
    }
}

#[tokio::test]
async fn refusal_under_one_quota_is_not_repeated_under_another() {
    let nodes = cluster::<2>(Quota::per_second(5)).await;
    let exact = nodes[0].default_scope().exact().timeout(Duration::from_secs(60)).unwrap();
    let [daily, hourly] = [Quota::per_day(1), Quota::per_hour(1)].map(|quota| exact.with_quota(quota).unwrap());
    assert!(daily.check("acme").await.unwrap().allowed && !daily.check("acme").await.unwrap().allowed);
    eventually("the count has arrived", || nodes[0].usage("acme").used == 1).await;
    assert!(hourly.check("acme").await.unwrap().retry_after.unwrap() <= Duration::from_secs(3_600));
}
