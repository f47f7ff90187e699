//! Calls that Redis runs in time, but whose answers come after the timeout.

use std::time::Duration;

use peerlimit::{Decision, Exact, OnTimeout, OwnerTimeout, RateLimiter as _, Reason, Rules, stores::redis::Redis};
use peerlimit_testkit::servers::Server;

use crate::redis::support;

use super::{
    HOUR, MONTH, QUOTAS, clock,
    network::{Network, cluster_behind_a_network},
    scope_with, skip, strict, tasks, used,
};

fn behind_a_network() -> (Server, Network, Redis) {
    let server = support::start();
    let network = Network::to(&server, Duration::ZERO);
    let redis = support::with_long_timeouts(Redis::builder(network.url())).build().unwrap();
    (server, network, redis)
}

/// Lets Redis admit the rest of Ann's quota, and the request time out afterwards. The answer is still held.
async fn time_out_after_admission(
    handle: &Exact,
    quota: &str,
    server: &Server,
    network: &Network,
) -> Result<Decision, OwnerTimeout> {
    network.hold_answers();
    let request = tokio::spawn(handle.decide(b"ann", 9_000));
    let direct = strict(&support::redis_at(server), quota);
    support::eventually("the admission", async || used(&direct, "ann").await == 10_000).await;
    skip(Duration::from_secs(21)).await;
    request.await.unwrap()
}

async fn assert_pays_only_if_served(
    (server, network, redis): (Server, Network, Redis),
    quota: &str,
    policy: OnTimeout,
) {
    let handle = strict(&redis, quota).on_timeout(policy);
    assert!(handle.check_n("ann", 1_000).await.unwrap().allowed);
    let idle_tasks = tasks();
    let answer = time_out_after_admission(&handle, quota, &server, &network).await;
    let is_served = answer.is_ok_and(|decision| decision.allowed);
    assert_eq!(is_served, policy == OnTimeout::Decide);
    network.release_answers();
    support::eventually("the refund", async || tasks() <= idle_tasks).await;
    assert_eq!(used(&handle, "ann").await, if is_served { 10_000 } else { 1_000 }, "{quota}, {policy:?}");
}

#[tokio::test]
async fn late_answer_charges_only_a_served_request() {
    for quota in QUOTAS {
        for policy in [OnTimeout::Decide, OnTimeout::Refuse, OnTimeout::Fail] {
            assert_pays_only_if_served(behind_a_network(), quota, policy).await;
        }
    }
    assert_pays_only_if_served(cluster_behind_a_network().await, MONTH, OnTimeout::Fail).await;
}

#[tokio::test]
async fn permits_that_await_their_refund_cause_neither_a_ban_nor_a_long_wait() {
    for quota in QUOTAS {
        let (server, network, redis) = behind_a_network();
        let scope = scope_with(&clock(), quota.parse().unwrap());
        scope.set_rules(Rules::new().lockout(HOUR)).unwrap();
        let handle = scope.exact().stored_in(&redis).on_timeout(OnTimeout::Refuse);
        assert!(handle.check_n("ann", 1_000).await.unwrap().allowed);
        let idle_tasks = tasks();
        assert!(!time_out_after_admission(&handle, quota, &server, &network).await.unwrap().allowed);
        let (behind, ()) = tokio::join!(biased; handle.check("ann"), async { network.release_answers() });
        assert_eq!(behind.unwrap().reason(), Some(Reason::OwnerTimeout), "{quota}");
        assert!(behind.unwrap().retry_after <= Some(Duration::from_secs(60)), "{quota}");
        support::eventually("the refund", async || tasks() <= idle_tasks).await;
        assert!(handle.peek(b"ann").await.unwrap().allowed, "{quota}");
        assert!(handle.check_n("ann", 9_000).await.unwrap().allowed, "{quota}");
        assert_eq!(handle.check("ann").await.unwrap().reason(), Some(Reason::Banned), "{quota}");
    }
}

#[tokio::test]
async fn request_that_no_pending_refund_makes_room_for_is_over_quota() {
    for quota in QUOTAS {
        let (server, network, redis) = behind_a_network();
        let clock = clock();
        let handle = scope_with(&clock, quota.parse().unwrap()).exact().stored_in(&redis).on_timeout(OnTimeout::Fail);
        assert!(handle.check_n("ann", 1_000).await.unwrap().allowed);
        time_out_after_admission(&handle, quota, &server, &network).await.unwrap_err();
        // The node must not refuse from its last count.
        clock.advance(Duration::from_secs(1));
        let (behind, ()) = tokio::join!(biased; handle.check_n("ann", 9_001), async { network.release_answers() });
        assert_eq!(behind.unwrap().reason(), Some(Reason::OverQuota), "{quota}");
    }
}

#[tokio::test]
async fn late_refusal_refunds_nothing() {
    for quota in QUOTAS {
        let (server, network, redis) = behind_a_network();
        let (handle, direct) = (strict(&redis, quota), strict(&support::redis_at(&server), quota));
        assert!(handle.check_n("ann", 1_000).await.unwrap().allowed);
        assert!(direct.check_n("ann", 9_000).await.unwrap().allowed);
        let mut raw = support::Raw::connect(&server).await;
        let (idle_tasks, calls) = (tasks(), raw.calls("evalsha").await);
        network.hold_answers();
        let request = tokio::spawn(handle.decide(b"ann", 5_000));
        support::eventually("the refusal", async || raw.calls("evalsha").await > calls).await;
        skip(Duration::from_secs(21)).await;
        request.await.unwrap().unwrap_err();
        network.release_answers();
        support::eventually("the end of the call", async || tasks() <= idle_tasks).await;
        assert_eq!(used(&direct, "ann").await, 10_000, "{quota}");
    }
}
