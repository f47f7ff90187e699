//! Races for a quota, and floods on a spent one.

use std::time::Duration;

use peerlimit::{Quota, Reason, Rules};
use tokio::task::JoinSet;

use crate::redis::support::{self, Raw};

use super::{HOUR, admitted, clock, monthly, scope_with, stored};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limiters_without_gossip_share_one_quota() {
    let (server, mut callers) = (support::start(), JoinSet::new());
    for _ in 0..16 {
        let handle = stored(&support::redis_at(&server), monthly(1_000));
        callers.spawn(async move { admitted(&handle, "ann", 200).await });
    }
    assert_eq!(callers.join_all().await.iter().sum::<u64>(), 1_000);
}

#[tokio::test]
async fn flood_with_new_handles_costs_five_calls_a_second() {
    flood(monthly(10)).await;
    flood(Quota::per_sliding(10, HOUR)).await;
}

async fn flood(quota: Quota) {
    let (server, clock) = (support::start(), clock());
    let (redis, scope) = (support::redis_at(&server), scope_with(&clock, quota));
    assert_eq!(admitted(&scope.exact().stored_in(&redis), "ann", 11).await, 10);
    let mut raw = Raw::connect(&server).await;
    let before = raw.calls("evalsha").await;
    for _ in 0..40 {
        clock.advance(Duration::from_millis(50));
        let handles = (0..64).map(|_| scope.exact().stored_in(&redis));
        let callers: JoinSet<_> = handles.map(|handle| async move { admitted(&handle, "ann", 2).await }).collect();
        assert_eq!(callers.join_all().await.iter().sum::<u64>(), 0);
    }
    assert_eq!(raw.calls("evalsha").await - before, 10);
}

#[tokio::test]
async fn upgrade_acts_at_once_and_a_reset_within_200_ms() {
    let (server, clock) = (support::start(), clock());
    let redis = support::redis_at(&server);
    let handle = scope_with(&clock, monthly(10)).exact().stored_in(&redis);
    assert_eq!(admitted(&handle, "ann", 20).await, 10);
    assert_eq!(admitted(&handle.with_limit(15).unwrap(), "ann", 20).await, 5);
    stored(&redis, monthly(10)).reset("ann").await.unwrap();
    clock.advance(Duration::from_millis(200));
    assert_eq!(admitted(&handle, "ann", 20).await, 10);
    assert_eq!(admitted(&handle.stored_in(&redis.with_prefix("other").unwrap()), "ann", 20).await, 10);
}

#[tokio::test]
async fn outdated_count_starts_no_lockout() {
    let server = support::start();
    let (redis, scope) = (support::redis_at(&server), scope_with(&clock(), monthly(3)));
    scope.set_rules(Rules::new().lockout(HOUR)).unwrap();
    let handle = scope.exact().stored_in(&redis);
    assert_eq!(admitted(&handle, "ann", 3).await, 3);
    stored(&redis, monthly(3)).reset("ann").await.unwrap();
    assert_eq!(admitted(&handle, "ann", 3).await, 3);
    assert_eq!(handle.check("ann").await.unwrap().reason(), Some(Reason::Banned));
}
