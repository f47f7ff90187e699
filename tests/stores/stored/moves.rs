//! Counts that gossiping nodes pass to Redis: after the move, and after an outage.

use std::time::{Duration, SystemTime};

use peerlimit::{Limiter, PartitionPolicy, Quota, RateLimiter as _, Scope, StaticDiscoverer};
use peerlimit_testkit::{log::Log, quick_nodes};

use crate::redis::support;

use super::{HOUR, admitted, clock, impatient, monthly, start_durable, used};

/// Returns 100 a month, in a window that does not end during the test.
fn quota() -> Quota {
    Quota::per_fixed_months(100, 1).starting_at(SystemTime::now() - HOUR).unwrap()
}

async fn node(quota: Quota, peer: Option<&Limiter>) -> (Limiter, Scope) {
    let peers = StaticDiscoverer::new(peer.map(|peer| peer.advertised_addr().unwrap().to_string()));
    let builder = Limiter::builder(quota).bind("127.0.0.1:0".parse().unwrap()).discover(peers);
    let limiter = builder.sync_interval(Duration::from_millis(20)).start().await.unwrap();
    let scope = limiter.scope("tokens", quota);
    limiter.wait_for_counts().await;
    (limiter, scope)
}

#[tokio::test]
async fn gossip_carries_nothing_while_redis_works() {
    let (server, quota, log) = (support::start(), quota(), Log::default());
    let (one, scope) = node(quota, None).await;
    let (other, _) = node(quota, Some(&one)).await;
    let handle = scope.exact().stored_in(&support::redis_at(&server));
    for user in 0..500 {
        assert_eq!(admitted(&handle, &format!("user-{user}"), 1).await, 1);
    }
    one.charge("marker", 1);
    support::eventually("the marker", async || other.usage("marker").used == 1).await;
    assert_eq!((one.stats().keys, other.stats().keys), (1, 1));

    let _capture = log.capture_thread();
    assert!(scope.exact().charge(b"ann", 1).await.unwrap().allowed);
    assert!(log.text().contains("stored_in"), "a call to a member is a mistake too");
}

#[tokio::test]
async fn move_in_mid_month_keeps_the_counts() {
    let (server, quota) = (support::start(), quota());
    let (first, old) = node(quota, None).await;
    let keys: Vec<_> = (0..200).map(|user| format!("user-{user}")).collect();
    keys.iter().for_each(|key| old.charge(key, 70));
    let nodes = [node(quota, Some(&first)).await, node(quota, Some(&first)).await];
    let new = nodes.each_ref().map(|(_, scope)| scope.exact().stored_in(&support::redis_at(&server)));
    for key in &keys {
        assert!(new[0].check_n(key, 15).await.unwrap().allowed && old.check_n(key, 12).allowed);
    }
    first.close().await;
    let has_all = |scope: &Scope| keys.iter().all(|key| scope.usage(key).used == 82);
    support::eventually("the last counts", async || nodes.iter().all(|(_, scope)| has_all(scope))).await;
    for key in &keys {
        assert_eq!(admitted(&new[1], key, 2).await + admitted(&new[0], key, 5).await, 3);
    }
    new[0].reset(&keys[0]).await.unwrap();
    assert_eq!(used(&new[1], &keys[0]).await, 0, "the old count is not added again");
}

#[tokio::test]
async fn permits_of_an_outage_reach_redis_after_a_deploy() {
    let (mut server, quota) = (start_durable(), quota());
    let (old, scope) = node(quota, None).await;
    let handle = scope.exact().stored_in(&support::redis_at(&server));
    assert!(handle.check_n("ann", 40).await.unwrap().allowed);
    server.kill();
    assert_eq!(admitted(&impatient(&handle), "ann", 100).await, 60);
    server.restart();
    let new = node(quota, Some(&old)).await.1.exact().stored_in(&support::redis_at(&server));
    old.close().await;
    assert_eq!(admitted(&new, "ann", 100).await, 0);
    let without_gossip = Limiter::local(quota).scope("tokens", quota).exact().stored_in(&support::redis_at(&server));
    assert_eq!(used(&without_gossip, "ann").await, 100);
}

#[tokio::test]
async fn node_short_of_memory_passes_on_no_permits_of_other_keys() {
    let server = support::start();
    let limiter = Limiter::builder(monthly(10)).max_memory(1 << 20).start_local_with_clock(clock()).unwrap();
    (0..60_000_u32).for_each(|key| limiter.charge(key.to_be_bytes(), 10));
    let unused = (0..10_000).map(|user| format!("user-{user}")).find(|key| limiter.usage(key).used > 0).unwrap();
    assert_eq!(used(&limiter.default_scope().exact().stored_in(&support::redis_at(&server)), &unused).await, 0);
}

#[tokio::test]
async fn partition_of_the_members_leaves_the_whole_quota_in_redis() {
    let server = support::start();
    let builder = |name| quick_nodes::builder(name).on_partition(PartitionPolicy::Conservative);
    let peer = builder("peer").start().await.unwrap();
    let peers = StaticDiscoverer::new([peer.advertised_addr().unwrap().to_string()]);
    let limiter = builder("node").discover(peers).start().await.unwrap();
    support::eventually("the join", async || limiter.health().peers.iter().any(|peer| peer.sync_age.is_some())).await;
    peer.simulate_crash();
    support::eventually("half a burst", async || limiter.usage("ann").remaining == 25).await;
    for quota in [quota(), Quota::per_day(100), Quota::per_sliding(100, HOUR)] {
        let handle = limiter.default_scope().with_quota(quota).unwrap().exact().stored_in(&support::redis_at(&server));
        assert_eq!(handle.check_n("ann", 10).await.unwrap().remaining, 90, "{quota}");
        assert_eq!(admitted(&handle, "ann", 100).await, 90, "{quota}");
        assert_eq!(used(&handle, "ann").await, 100, "{quota}");
    }
}
