//! Masters that go silent, and callers that leave before the timeout.

use std::{
    task::{Context, Waker},
    thread,
    time::Duration,
};

use peerlimit::{
    Exact, Limiter, OnTimeout, ProblemKind, Quota, RateLimiter as _,
    stores::{
        failover::{Failover, State},
        redis::Redis,
    },
};
use peerlimit_testkit::{log::Log, servers::Server};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::redis::{cluster, sentinel, support};

use super::{
    MONTH, QUOTAS, clock, monthly,
    network::{Network, cluster_behind_a_network},
    send, strict, tasks, used,
};

const KEYS: u8 = 30;
const REPLACED: &str = "replacing the connection";

/// A master that is replaced if it goes silent.
struct Deployment {
    redis: Redis,
    master: Server,
    _others: Vec<Server>,
}

impl Deployment {
    async fn sentinel() -> Self {
        let (master, replica, mut others) = sentinel::start(1).await;
        let redis = Redis::sentinel("redis://Main_1", others.iter().map(support::url)).build().unwrap();
        others.push(replica);
        Self { redis, master, _others: others }
    }

    async fn cluster() -> Self {
        let (mut others, replica) = cluster::start_with_replica("no").await;
        let master = others.remove(0);
        let redis = Redis::cluster([support::url(&others[0])]).build().unwrap();
        others.push(replica);
        Self { redis, master, _others: others }
    }
}

/// Sends a request for each key, and drops it after `patience`. Returns how many have passed.
async fn round(handles: &[Exact], cost: u64, patience: Duration) -> usize {
    let requests = handles.iter().flat_map(|handle| (0..KEYS).map(|key| handle.decide(&[key], cost)));
    let callers: JoinSet<_> = requests.map(|request| timeout(patience, request)).collect();
    callers.join_all().await.iter().filter(|answer| matches!(answer, Ok(Ok(decision)) if decision.allowed)).count()
}

async fn assert_vouchers_pass_once(Deployment { redis, master, .. }: &Deployment) {
    let handles = QUOTAS.map(|quota| strict(redis, quota));
    let all = QUOTAS.len() * usize::from(KEYS);
    // A server that lacks a script would reject the late calls.
    assert_eq!(round(&handles, 0, Duration::MAX).await, all);
    master.stop();
    let quick = handles.clone().map(|handle| handle.timeout(Duration::from_secs(1)).unwrap());
    let mut passed = 0;
    support::eventually("all vouchers", async || {
        passed += round(&quick, 10_000, Duration::MAX).await;
        passed >= all
    })
    .await;
    master.resume();
    // Wrong refunds would reach the new master meanwhile.
    sleep(Duration::from_secs(2)).await;
    let without_last_counts = QUOTAS.map(|quota| strict(redis, quota));
    assert_eq!((passed, round(&without_last_counts, 10_000, Duration::MAX).await), (all, 0));
}

#[tokio::test]
async fn master_that_wakes_after_its_failover_frees_no_voucher() {
    assert_vouchers_pass_once(&Deployment::sentinel().await).await;
}

#[tokio::test]
async fn master_of_a_cluster_that_wakes_after_its_failover_frees_no_voucher() {
    assert_vouchers_pass_once(&Deployment::cluster().await).await;
}

async fn assert_impatient_service_recovers(Deployment { redis, master, .. }: &Deployment) {
    let log = Log::default();
    let _capture = log.capture_thread();
    let handles = [strict(redis, MONTH)];
    let serves_all = async || round(&handles, 1, Duration::from_millis(500)).await == usize::from(KEYS);
    support::eventually("the first master", serves_all).await;
    master.stop();
    support::eventually("the second master", serves_all).await;
    assert!(log.text().contains(REPLACED), "{}", log.text());
}

#[tokio::test]
async fn service_with_a_shorter_timeout_follows_a_failover() {
    assert_impatient_service_recovers(&Deployment::sentinel().await).await;
}

#[tokio::test]
async fn service_with_a_shorter_timeout_follows_the_failover_of_a_cluster() {
    assert_impatient_service_recovers(&Deployment::cluster().await).await;
}

#[tokio::test]
async fn breaker_with_a_shorter_timeout_returns_to_redis() {
    let deployment = Deployment::sentinel().await;
    let quota = Quota::per_second(1_000);
    let primary = deployment.redis.token_bucket("api", quota);
    support::until_it_works(&primary).await;
    let builder = Failover::builder(primary, Limiter::local(quota)).timeout(Duration::from_millis(30));
    let limiter = builder.cool_off(Duration::from_millis(200)).build().unwrap();
    deployment.master.stop();
    for state in [State::Open, State::Closed] {
        let is_reached = async || limiter.decide(b"ann", 1).await.is_ok() && limiter.state() == state;
        support::eventually(&format!("{state:?}"), is_reached).await;
    }
}

#[tokio::test]
async fn outage_is_reported_although_all_callers_leave() {
    for fault in [Server::kill, |server: &mut Server| server.stop()] {
        let log = Log::default();
        let _capture = log.capture_thread();
        let mut server = support::start();
        let limiter = Limiter::local_with_clock(monthly(100), clock());
        let handle = limiter.default_scope().exact().stored_in(&support::builder(&server).build().unwrap());
        let handle = handle.on_timeout(OnTimeout::Fail).timeout(Duration::from_secs(60)).unwrap();
        assert_eq!(used(&handle, "ann").await, 0);
        fault(&mut server);
        support::eventually("the problem", async || {
            timeout(Duration::from_millis(20), handle.check("ann")).await.unwrap_err();
            limiter.health().problems.iter().any(|problem| problem.kind == ProblemKind::StoreFailing)
        })
        .await;
        assert_eq!(log.text().matches("store request failed").count(), 1, "{}", log.text());
    }
}

#[tokio::test]
async fn callers_that_always_leave_cause_no_reconnect_and_no_warning() {
    let log = Log::default();
    let _capture = log.capture_thread();
    let server = support::start();
    let network = Network::to(&server, Duration::from_millis(20));
    let handle = strict(&Redis::builder(network.url()).timeout(Duration::from_secs(1)).build().unwrap(), MONTH);
    assert_eq!(used(&handle, "ann").await, 0);
    let connections = network.connections();
    // The calls and the stall each last longer than the two seconds after which a connection counts as silent.
    for call in 0..500 {
        let _left = timeout(Duration::from_millis(5), handle.check("ann")).await;
        if call == 0 {
            tokio::spawn(async { thread::sleep(Duration::from_millis(2_100)) });
        }
    }
    assert!(handle.check("ann").await.unwrap().allowed);
    assert_eq!((network.connections(), log.text()), (connections, String::new()));
}

#[tokio::test]
async fn callers_that_leave_a_slow_cluster_cause_no_reconnect_and_no_problem() {
    let log = Log::default();
    let _capture = log.capture_thread();
    let (_server, network, _) = cluster_behind_a_network().await;
    let redis = Redis::cluster([network.url()]).build().unwrap();
    let limiter = Limiter::local_with_clock(monthly(10_000), clock());
    let handle = limiter.default_scope().exact().stored_in(&redis);
    let handle = handle.on_timeout(OnTimeout::Fail).timeout(Duration::from_secs(20)).unwrap();
    let (_, reservation) = handle.reserve(b"bob", 500).await.unwrap();
    // The cluster's client gives its own requests 100 ms.
    network.set_round_trip(Duration::from_millis(120));
    assert_eq!(used(&handle, "bob").await, 500);
    let connections = network.connections();
    // A probe without a key goes to all masters.
    send(&mut Box::pin(redis.ping()));
    // These calls last longer than the second after which a server counts as silent.
    for _ in 0..12 {
        assert!(handle.check("ann").await.unwrap().allowed);
        send(&mut handle.decide(b"ann", 1));
    }
    assert_eq!((network.connections(), limiter.health().problems, log.text()), (connections, vec![], String::new()));
    // A refund waits for a probe too.
    reservation.settle(100).await;
    assert_eq!(used(&handle, "bob").await, 100);
}

#[tokio::test]
async fn probe_behind_answered_requests_ends_no_connection() {
    let log = Log::default();
    let _capture = log.capture_thread();
    let server = support::start();
    let network = Network::to(&server, Duration::ZERO);
    let handle = strict(&Redis::builder(network.url()).build().unwrap(), MONTH);
    assert_eq!(used(&handle, "ann").await, 0);
    let mut ahead = handle.decide(b"ann", 1);
    send(&mut ahead);
    assert_eq!(used(&handle, "ann").await, 1);
    // The next caller leaves, and its probe gets no answer. The link sees the earlier answer only afterwards.
    network.silence();
    send(&mut handle.decide(b"bob", 1));
    sleep(Duration::from_millis(1)).await;
    assert!(ahead.await.unwrap().allowed);
    assert!(tasks() > 1, "no probe has started");
    support::eventually("only the connection's task", async || tasks() <= 1).await;
    assert_eq!(log.text(), "");
}

#[tokio::test]
async fn closed_idle_connections_add_up_to_no_outage() {
    let log = Log::default();
    let _capture = log.capture_thread();
    let server = support::start();
    let network = Network::to(&server, Duration::ZERO);
    let handle = strict(&support::with_long_timeouts(Redis::builder(network.url())).build().unwrap(), MONTH);
    for connections in 1..=5 {
        // The first call finds the connection closed, the second opens a new one, and the third uses it.
        for _ in 0..3 {
            assert!(handle.decide(b"ann", 1).as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
            support::eventually("only the connection's task", async || {
                sleep(Duration::from_millis(100)).await;
                tasks() <= 1
            })
            .await;
        }
        assert!(network.connections() <= connections);
        network.cut();
    }
    assert_eq!(log.text(), "");
}
