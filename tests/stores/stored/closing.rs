//! `close` waits for the charges and refunds that are under way.

use std::{
    convert::Infallible,
    future::pending,
    pin::pin,
    sync::mpsc,
    task::{Context, Waker},
    time::Duration,
};

use http::{Request, Response};
use peerlimit::{
    Exact, Limiter, OnTimeout, RateLimiter as _,
    http::{ByResponse, Limit, RateLimitLayer, key},
    stores::redis::Redis,
};
use peerlimit_testkit::{log::Log, process::own_address};
use tokio::{
    runtime::{Builder, Runtime},
    sync::Notify,
    time::{Instant, sleep},
};
use tower::{Layer as _, ServiceExt as _, service_fn};

use crate::{punctual::with_stalls, redis::support};

use super::{
    MONTH, QUOTAS, clock, impatient, kill_and_disconnect, monthly, network::Network, start_durable, strict, used,
};

const GIVEN_UP: &str = "closing without them";

/// Returns a runtime that runs only during `block_on`, like a process that ends afterwards.
fn process() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

fn exact(limiter: &Limiter, quota: &str) -> Exact {
    let scope = limiter.scope("tokens", quota.parse().unwrap());
    scope.exact().on_timeout(OnTimeout::Fail).timeout(Duration::from_secs(20)).unwrap()
}

fn local(redis: &Redis, quota: &str) -> (Limiter, Exact) {
    let limiter = Limiter::local_with_clock(monthly(1), clock());
    let handle = exact(&limiter, quota).stored_in(redis);
    (limiter, handle)
}

async fn join(peer: Option<&Limiter>) -> Limiter {
    let peers = Vec::from_iter(peer.and_then(Limiter::local_addr));
    let limiter = Limiter::builder(monthly(1)).bind(own_address()).discover(peers).start().await.unwrap();
    limiter.wait_for_counts().await;
    limiter
}

/// A way to make a key pay 100 permits, without awaiting the last call.
#[derive(Clone, Copy, Debug)]
enum Way {
    Charge,
    Settlement,
    DroppedReservation,
    /// A client leaves a layer with two limits.
    AbandonedRequest,
}

impl Way {
    const ALL: [Self; 4] = [Self::Charge, Self::Settlement, Self::DroppedReservation, Self::AbandonedRequest];

    async fn pay(self, handle: &Exact, key: &str) {
        let reserve = async || handle.reserve(key.as_bytes(), 500).await.unwrap().1;
        match self {
            Self::Charge => drop(handle.charge(key.as_bytes(), 100)),
            Self::Settlement => drop(reserve().await.settle(100)),
            Self::DroppedReservation => reserve().await.set_cost_if_dropped(100),
            Self::AbandonedRequest => {
                let half = || Limit::new(handle.clone(), key::header("user".parse().unwrap())).cost(|_| 50);
                let layer = RateLimitLayer::limits(half().and(half())).by_response(ByResponse::count_failures());
                let reached = Notify::new();
                let app = layer.layer(service_fn(|_| {
                    reached.notify_one();
                    pending::<Result<Response<String>, Infallible>>()
                }));
                tokio::select! {
                    _ = app.oneshot(Request::builder().header("user", key).body(()).unwrap()) => panic!("refused"),
                    () = reached.notified() => {}
                }
            }
        }
    }
}

#[test]
fn close_waits_for_calls_to_redis() {
    let server = support::start();
    let network = Network::to(&server, Duration::from_millis(4));
    let redis = || Redis::builder(network.url()).build().unwrap();
    for quota in QUOTAS {
        for way in Way::ALL {
            let keys = ["async", "blocking"].map(|close| format!("{way:?}-{close}"));
            let (limiter, handle) = local(&redis(), quota);
            process().block_on(async {
                way.pay(&handle, &keys[0]).await;
                limiter.close().await;
            });
            let (limiter, handle) = local(&redis(), quota);
            let workers = Runtime::new().unwrap();
            workers.block_on(way.pay(&handle, &keys[1]));
            limiter.close_blocking();
            drop(workers);
            for key in keys {
                assert_eq!(process().block_on(used(&strict(&redis(), quota), &key)), 100, "{quota}, {key}");
            }
        }
    }
}

/// A run of a node that closes.
struct Run<T> {
    result: T,
    log: String,
    /// How long the node or its peer has stalled during the calls.
    stalled: Duration,
}

/// Returns the result of a run in which `close` finishes all calls. Only a stall of the machine excuses another run.
fn unless_stalled<T>(run: impl FnMut(u32) -> Run<T>) -> T {
    /// Half of what the slowest call leaves of the half second for owners.
    const MIN_STALL: Duration = Duration::from_millis(150);
    for Run { result, log, stalled } in (0..5).map(run) {
        if !log.contains(GIVEN_UP) {
            return result;
        }
        assert!(stalled >= MIN_STALL, "close gave up after a stall of only {stalled:?}: {log}");
    }
    panic!("the machine has stalled in each run");
}

async fn echo(runtime: &Runtime) {
    runtime.spawn(async {}).await.unwrap();
}

#[test]
fn close_waits_for_calls_to_owners() {
    let staying = Runtime::new().unwrap();
    let peer = staying.block_on(join(None));
    let counts = exact(&peer, QUOTAS[2]);
    for way in Way::ALL {
        let key = unless_stalled(|attempt| {
            let log = Log::default();
            let _capture = log.capture_thread();
            let key = format!("{way:?}-{attempt}");
            let ((), stalled) = process().block_on(async {
                let limiter = join(Some(&peer)).await;
                let handle = exact(&limiter, QUOTAS[2]);
                support::eventually("the peer", async || limiter.members().len() == 2).await;
                assert_eq!(used(&handle, &key).await, 0);
                way.pay(&handle, &key).await;
                // A leave would have ended before this call is sent.
                let slow = handle.charge(key.as_bytes(), 7);
                tokio::spawn(async {
                    sleep(Duration::from_millis(200)).await;
                    slow.await
                });
                with_stalls(limiter.close(), async || echo(&staying).await).await
            });
            Run { result: key, log: log.text(), stalled }
        });
        assert_eq!(staying.block_on(used(&counts, &key)), 107, "{key}");
    }
}

/// Charges 40 keys and closes, while their peer pauses. The result is the counted permits.
fn close_while_the_peer_pauses(pause: Duration) -> Run<u64> {
    let log = Log::default();
    let _capture = log.capture_thread();
    let staying = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let peer = staying.block_on(join(None));
    let counts = exact(&peer, QUOTAS[2]);
    let keys: Vec<_> = (0..40).map(|key| key.to_string()).collect();
    let (_, stalled) = process().block_on(async {
        let limiter = join(Some(&peer)).await;
        let handle = exact(&limiter, QUOTAS[2]);
        support::eventually("the peer", async || limiter.members().len() == 2).await;
        for key in &keys {
            assert_eq!(used(&handle, key).await, 0);
        }
        let (resume, paused) = mpsc::sync_channel(0);
        staying.spawn(async move { paused.iter().count() });
        resume.send(()).unwrap();
        for key in &keys {
            drop(impatient(&handle).charge(key.as_bytes(), 1));
        }
        let end_pause = async {
            sleep(pause).await;
            drop(resume);
        };
        with_stalls(async { tokio::join!(limiter.close(), end_pause) }, async || echo(&staying).await).await
    });
    let counted = keys.iter().map(|key| staying.block_on(used(&counts, key))).sum();
    Run { result: counted, log: log.text(), stalled: stalled.saturating_sub(pause) }
}

#[test]
fn close_outlasts_a_short_pause_of_an_owner() {
    assert_eq!(unless_stalled(|_| close_while_the_peer_pauses(Duration::from_millis(30))), 40);
}

#[test]
fn close_logs_the_calls_that_a_paused_owner_misses() {
    let Run { result: counted, log, .. } = close_while_the_peer_pauses(Duration::from_millis(700));
    let (_, logged) = log.split_once("uncharged_permits=").expect(&log);
    let logged: u64 = logged.lines().next().unwrap().parse().unwrap();
    assert!(counted <= 40 && counted + logged >= 40, "{counted} counted: {log}");
}

#[test]
fn charge_that_times_out_during_close_reaches_redis() {
    let server = support::start();
    for policy in [OnTimeout::Decide, OnTimeout::Refuse] {
        let key = format!("{policy:?}");
        let (limiter, handle) = local(&support::redis_at(&server), MONTH);
        process().block_on(async {
            server.stop();
            let charge = impatient(&handle).on_timeout(policy).charge(key.as_bytes(), 100);
            tokio::join!(biased; limiter.close(), async {
                assert!(charge.await.unwrap().allowed);
                server.resume();
            });
        });
        assert_eq!(process().block_on(used(&strict(&support::redis_at(&server), MONTH), &key)), 100, "{key}");
    }
}

#[test]
fn close_waits_for_a_settlement_that_is_sent_later() {
    let mut server = start_durable();
    let (limiter, handle) = local(&support::redis_at(&server), MONTH);
    process().block_on(async {
        assert!(handle.check_n("ann", 500).await.unwrap().allowed);
        kill_and_disconnect(&mut server).await;
        assert!(!impatient(&handle).on_timeout(OnTimeout::Refuse).refund(b"ann", 400).await.unwrap().allowed);
        server.restart();
        // The program ends with the first `close` that returns.
        tokio::select! {
            () = limiter.close() => {}
            () = limiter.close() => {}
        }
    });
    assert_eq!(process().block_on(used(&handle, "ann")), 100);
}

#[tokio::test]
async fn dead_redis_delays_only_the_first_close_and_not_the_leave() {
    let log = Log::default();
    let _capture = log.capture_thread();
    let mut server = support::start();
    let peer = join(None).await;
    let limiter = join(Some(&peer)).await;
    support::eventually("the join", async || peer.members().len() == 2).await;
    let handle = exact(&limiter, MONTH).stored_in(&support::redis_at(&server));
    let (_, reservation) = handle.reserve(b"ann", 500).await.unwrap();
    server.kill();
    drop((reservation.settle(100), handle.charge(b"ann", 7)));
    tokio::join!(limiter.close(), async {
        support::eventually("the leave", async || peer.members().len() == 1).await;
        assert!(!log.text().contains(GIVEN_UP));
    });
    let text = log.take();
    assert!(text.contains("scope=\"tokens\" calls=2 unrefunded_permits=400 uncharged_permits=7"), "{text}");
    assert!(pin!(limiter.close()).poll(&mut Context::from_waker(Waker::noop())).is_ready());
    assert!(!log.text().contains(GIVEN_UP));
}

#[tokio::test]
async fn unfinished_call_to_an_owner_does_not_starve_the_leave() {
    let log = Log::default();
    let _capture = log.capture_thread();
    let peer = join(None).await;
    let limiter = join(Some(&peer)).await;
    support::eventually("the join", async || limiter.members().len() == 2).await;
    let _never_polled = exact(&limiter, MONTH).charge(b"ann", 7);
    tokio::join!(biased; limiter.close(), async {
        sleep(Duration::from_millis(510)).await;
        assert!(log.text().contains("uncharged_permits=7"), "{}", log.text());
    });
    assert!(!log.text().contains("did not close in time"), "{}", log.text());
}

#[tokio::test(start_paused = true)]
async fn close_does_not_wait_for_calls_that_begin_later() {
    let server = support::start();
    let (limiter, handle) = local(&support::redis_at(&server), MONTH);
    let mut earlier = handle.charge(b"ann", 1);
    let began = Instant::now();
    let ((), _later) = tokio::join!(biased; limiter.close(), async {
        let later = handle.charge(b"ann", 1);
        assert!(earlier.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        drop(earlier);
        [later]
    });
    assert_eq!(Instant::now(), began, "virtual time has passed");
}

#[tokio::test]
async fn close_blocking_on_the_runtime_of_the_calls_returns_and_logs_them() {
    let log = Log::default();
    let _capture = log.capture_thread();
    let server = support::start();
    let (limiter, handle) = local(&support::redis_at(&server), MONTH);
    Way::Settlement.pay(&handle, "ann").await;
    limiter.close_blocking();
    assert!(log.text().contains("calls=1 unrefunded_permits=400"), "{}", log.text());
    support::eventually("the refund", async || used(&handle, "ann").await == 100).await;
}
