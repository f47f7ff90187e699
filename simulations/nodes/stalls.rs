//! Exact scopes and in-flight limits on a node whose runtime stalls, with its callers or without them.

use std::{
    task::{Context, Waker},
    time::Duration,
};

use peerlimit::{
    Exact, Limiter, OnTimeout, Op, Quota, RateLimiter as _, Reason,
    http::{ByResponse, RateLimitLayer, key},
};
use peerlimit_testkit::{
    http::{behind, now, request, send},
    log::Log,
    virtual_net::{Process, delivered, despite_pauses, network},
};
use tokio::{
    runtime::Builder,
    task::JoinSet,
    time::{advance, sleep},
};

const TIMEOUT: Duration = Duration::from_secs(1);
const PATIENCE: Duration = Duration::from_secs(30);
const DECIDE: Op = Op::Decide { keep: 0 };
const KEYS: u8 = 24;

struct Host {
    node: Limiter,
    process: Process,
}

/// The process resumes when this value is dropped.
struct Stall(Process);

impl Drop for Stall {
    fn drop(&mut self) {
        self.0.resume();
    }
}

impl Host {
    /// Lets the driver take the requests that have begun, and then pauses it.
    async fn stall(&self) -> Stall {
        sleep(Duration::from_millis(1)).await;
        self.process.pause();
        Stall(self.process.clone())
    }

    fn exact(&self, timeout: Duration, policy: OnTimeout) -> Exact {
        self.node.default_scope().exact().timeout(timeout).unwrap().on_timeout(policy)
    }

    /// Returns the count of all keys on this node.
    fn used(&self) -> u64 {
        (0..KEYS).map(|key| self.node.default_scope().usage([key]).used).sum()
    }

    /// Waits until the owners have answered all earlier requests.
    async fn flush(&self) {
        for key in 0..KEYS {
            let _usage = self.exact(PATIENCE, OnTimeout::Fail).usage([key]).await.unwrap();
        }
    }
}

async fn pair() -> [Host; 2] {
    let (nodes, processes) =
        network().settled_cluster::<2>(|| Limiter::builder(Quota::per_day(10)).suspicion_timeout(PATIENCE)).await;
    let hosts = [0, 1].map(|at| Host { node: nodes[at].clone(), process: processes[at].clone() });
    hosts[0].flush().await;
    hosts
}

/// Begins a call for one permit of each key. Each task returns how many permits its caller has got.
fn call_all(exact: &Exact, op: Op) -> JoinSet<u64> {
    let calls = (0..KEYS).map(|key| despite_pauses(exact.call(op, &[key], 1)));
    calls.map(async |call| u64::from(call.await.is_ok_and(|decision| decision.allowed))).collect()
}

async fn assert_charged(hosts: &[Host; 2], served: u64) {
    hosts[0].flush().await;
    // A count can look right while updates are under way.
    sleep(TIMEOUT).await;
    assert_eq!(hosts.each_ref().map(Host::used), [served; 2]);
}

#[tokio::test(start_paused = true)]
async fn caller_that_stalls_with_its_driver_gets_the_answer_of_the_owner() {
    let run = async |policy| {
        let hosts = pair().await;
        let exact = hosts[0].exact(TIMEOUT, policy);
        let peer_stall = hosts[1].stall().await;
        let process = hosts[0].process.clone();
        let calls: Vec<_> = (0..KEYS).map(|key| process.spawn(exact.call(DECIDE, &[key], 1))).collect();
        // This task runs after the callers and before the driver.
        tokio::spawn(async move { process.pause_for(TIMEOUT * 5 / 2).await }).await.unwrap();
        drop(peer_stall);
        let mut served = 0;
        for call in calls {
            served += u64::from(call.await.unwrap().unwrap().allowed);
        }
        assert_charged(&hosts, served).await;
        assert_eq!((served, hosts[0].node.stats().owner_timeouts), (KEYS.into(), 0), "{policy:?}");
    };
    tokio::join!(run(OnTimeout::Decide), run(OnTimeout::Refuse));
}

#[tokio::test(start_paused = true)]
async fn driver_refunds_the_requests_that_were_given_up_after_it_sent_them() {
    let run = async |policy, op| {
        let hosts = pair().await;
        let peer_stall = hosts[1].stall().await;
        let calls = call_all(&hosts[0].exact(TIMEOUT, policy), op);
        let stall = hosts[0].stall().await;
        drop(peer_stall);
        let served = calls.join_all().await.into_iter().sum();
        drop(stall);
        assert_charged(&hosts, served).await;
    };
    tokio::join!(
        run(OnTimeout::Decide, DECIDE),
        run(OnTimeout::Refuse, DECIDE),
        run(OnTimeout::Decide, Op::Charge),
        run(OnTimeout::Refuse, Op::Charge),
    );
}

#[tokio::test(start_paused = true)]
async fn driver_refunds_no_refused_request_that_was_given_up() {
    let hosts = pair().await;
    for key in 0..KEYS {
        assert!(hosts[0].exact(PATIENCE, OnTimeout::Fail).check_n([key], 10).await.unwrap().allowed);
    }
    let peer_stall = hosts[1].stall().await;
    let calls = call_all(&hosts[0].exact(TIMEOUT, OnTimeout::Refuse), DECIDE);
    let stall = hosts[0].stall().await;
    drop(peer_stall);
    assert_eq!(calls.join_all().await, [0; KEYS as usize]);
    drop(stall);
    assert_charged(&hosts, 10 * u64::from(KEYS)).await;
}

#[tokio::test(start_paused = true)]
async fn driver_sends_only_the_refunds_among_the_requests_that_were_given_up() {
    let hosts = pair().await;
    for _ in 0..3 {
        call_all(&hosts[0].exact(PATIENCE, OnTimeout::Fail), DECIDE).join_all().await;
    }
    let exact = hosts[0].exact(TIMEOUT, OnTimeout::Fail);
    let stall = hosts[0].stall().await;
    let calls = [DECIDE, Op::Charge, Op::Refund].map(|op| call_all(&exact, op));
    despite_pauses(exact.reset([0])).await.unwrap_err();
    for calls in calls {
        assert_eq!(calls.join_all().await, [0; KEYS as usize]);
    }
    drop(stall);
    assert_charged(&hosts, 2 * u64::from(KEYS)).await;
    assert_eq!(hosts[0].node.stats().owner_timeouts, 3 * u64::from(KEYS) + 1);
}

#[tokio::test(start_paused = true)]
async fn settlement_that_its_owner_misses_counts_once() {
    let run = async |cost: u64| {
        let log = Log::default();
        let _capture = log.capture_thread();
        let hosts = pair().await;
        let exact = hosts[0].exact(TIMEOUT, OnTimeout::Fail);
        let mut reservations = Vec::new();
        for key in 0..KEYS {
            reservations.push(exact.reserve(&[key], 5).await.unwrap().1);
        }
        let peer_stall = hosts[1].stall().await;
        reservations.iter().map(|reservation| reservation.settle(cost)).collect::<JoinSet<_>>().join_all().await;
        // The peer resumes when all copies of the requests have expired.
        sleep(TIMEOUT).await;
        drop(peer_stall);
        hosts[0].flush().await;
        assert_ne!(hosts[0].node.stats().owner_timeouts, 0);
        assert_charged(&hosts, u64::from(KEYS) * cost).await;
        log.text().matches("a refund timed out and may not count").count()
    };
    assert_eq!((run(1).await, run(9).await), (1, 0), "only refunds cause a warning, and all of them one");
}

#[tokio::test(start_paused = true)]
async fn reset_that_its_owner_misses_erases_no_later_request() {
    let hosts = pair().await;
    call_all(&hosts[0].exact(PATIENCE, OnTimeout::Fail), DECIDE).join_all().await;
    let exact = hosts[0].exact(TIMEOUT, OnTimeout::Fail);
    let peer_stall = hosts[1].stall().await;
    let reset = |key| {
        let exact = exact.clone();
        async move { u64::from(exact.reset([key]).await.is_err()) }
    };
    let missed: u64 = (0..KEYS).map(reset).collect::<JoinSet<_>>().join_all().await.into_iter().sum();
    // The peer resumes when all copies of the requests have expired.
    sleep(TIMEOUT).await;
    drop(peer_stall);
    assert_ne!(missed, 0);
    assert_charged(&hosts, missed).await;
}

#[tokio::test(start_paused = true)]
async fn stall_while_close_waits_for_refunds_does_not_shorten_the_leave() {
    let hosts = pair().await;
    let log = Log::default();
    let _capture = log.capture_thread();
    let peer_stall = hosts[1].stall().await;
    let refunds = call_all(&hosts[0].exact(PATIENCE, OnTimeout::Fail), Op::Refund);
    // The node cannot leave before the caller's next poll, and so cannot beat a deadline that has passed.
    let stall = hosts[0].stall().await;
    let resume = async {
        // `close` has three seconds in all.
        advance(Duration::from_millis(3_100)).await;
        drop(peer_stall);
        sleep(Duration::from_millis(50)).await;
        drop(stall);
    };
    tokio::join!(biased; hosts[0].node.close(), resume);
    drop(refunds);
    assert!(!log.text().contains("did not close in time"), "{}", log.text());
    delivered("the peer knows of the leave", || hosts[1].node.members().len() == 1).await;
}

#[tokio::test(start_paused = true)]
async fn slot_that_is_granted_after_its_timeout_is_released() {
    let hosts = pair().await;
    let [hasty, patient] = hosts.each_ref().map(|host| host.node.in_flight("exports", 1).on_timeout(OnTimeout::Refuse));
    let patient = patient.max_wait(PATIENCE);
    let use_all = async || {
        for key in 0..KEYS {
            drop(patient.acquire([key]).await.unwrap());
        }
    };
    use_all().await;
    let peer_stall = hosts[1].stall().await;
    let calls: JoinSet<_> = (0..KEYS).map(|key| hasty.acquire([key])).collect();
    let stall = hosts[0].stall().await;
    drop(peer_stall);
    assert!(calls.join_all().await.iter().any(Result::is_err));
    drop(stall);
    use_all().await;
}

/// Returns two nodes whose keys have used 5 permits each. The second one stalls, and the first has noticed its silence.
async fn pair_with_silent_peer(policy: OnTimeout) -> ([Host; 2], Exact, Stall) {
    let hosts = pair().await;
    for key in 0..KEYS {
        assert!(hosts[0].exact(PATIENCE, OnTimeout::Fail).check_n([key], 5).await.unwrap().allowed);
    }
    delivered("both nodes have the counts", || hosts.iter().all(|host| host.used() == 5 * u64::from(KEYS))).await;
    let peer_stall = hosts[1].stall().await;
    call_all(&hosts[0].exact(TIMEOUT, OnTimeout::Fail), Op::Peek).join_all().await;
    let exact = hosts[0].exact(TIMEOUT, policy);
    (hosts, exact, peer_stall)
}

#[tokio::test(start_paused = true)]
async fn refund_for_a_silent_owner_counts_once_and_causes_no_warning() {
    let log = Log::default();
    let _capture = log.capture_thread();
    let run = async |policy| {
        let (hosts, exact, peer_stall) = pair_with_silent_peer(policy).await;
        let refunds = (0..KEYS).map(|key| exact.call(Op::Refund, &[key], 1));
        let errors = refunds.collect::<JoinSet<_>>().join_all().await.iter().filter(|of| of.is_err()).count();
        assert_eq!(errors != 0, policy == OnTimeout::Fail, "{policy:?}");
        drop(peer_stall);
        assert_charged(&hosts, 4 * u64::from(KEYS)).await;
        assert!(!log.text().contains("a refund timed out"), "{}", log.text());
    };
    tokio::join!(run(OnTimeout::Decide), run(OnTimeout::Refuse), run(OnTimeout::Fail));
}

#[tokio::test(start_paused = true)]
async fn close_makes_the_refunds_that_wait_for_a_silent_owner() {
    let (hosts, exact, peer_stall) = pair_with_silent_peer(OnTimeout::Refuse).await;
    call_all(&exact, Op::Refund).join_all().await;
    assert!(hosts[0].used() > 4 * u64::from(KEYS));
    hosts[0].node.close().await;
    assert_eq!(hosts[0].used(), 4 * u64::from(KEYS));
    drop(peer_stall);
}

#[test]
fn waiting_refund_counts_once_if_the_runtime_of_its_node_ends() {
    let runtime = Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let (hosts, _, _peer_stall) = runtime.block_on(pair_with_silent_peer(OnTimeout::Refuse));
    let exact = hosts[0].exact(PATIENCE, OnTimeout::Refuse);
    let mut refunds: Vec<_> = (0..KEYS).map(|key| Box::pin(exact.call(Op::Refund, &[key], 1))).collect();
    // Outside of a runtime, the callers set no timers.
    refunds.retain_mut(|refund| refund.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    // The driver takes the refunds.
    runtime.block_on(async { sleep(Duration::from_millis(1)).await });
    assert!(hosts[0].used() > 4 * u64::from(KEYS));
    drop(runtime);
    for mut refund in refunds {
        let _state = now(refund.as_mut()).unwrap();
    }
    hosts[0].node.close_blocking();
    assert_eq!(hosts[0].used(), 4 * u64::from(KEYS));
}

#[tokio::test(start_paused = true)]
async fn reset_of_the_scope_ends_a_refund_that_waits_for_a_silent_owner() {
    let (hosts, exact, peer_stall) = pair_with_silent_peer(OnTimeout::Refuse).await;
    call_all(&exact, Op::Refund).join_all().await;
    for key in 0..KEYS {
        hosts[0].node.default_scope().reset([key]);
        assert!(hosts[0].node.check_n([key], 2).allowed);
    }
    drop(peer_stall);
    assert_charged(&hosts, 2 * u64::from(KEYS)).await;
}

#[tokio::test(start_paused = true)]
async fn limit_that_fails_closed_admits_nothing_by_a_peek_while_the_owner_stalls() {
    let hosts = pair().await;
    let exact = hosts[0].exact(TIMEOUT, OnTimeout::Refuse);
    let peer_stall = hosts[1].stall().await;
    let usage = |key| {
        let exact = exact.clone();
        async move { exact.usage([key]).await.is_err().then_some(key) }
    };
    let unanswered = (b'a'..=b'z').map(usage).collect::<JoinSet<_>>().join_all().await;
    let user = char::from(unanswered.into_iter().flatten().next().expect("the peer owns a key")).to_string();
    let calls_of_handler = async |exact: &Exact, by_response| {
        let layer = RateLimitLayer::new(exact.clone(), key::header("user".parse().unwrap())).by_response(by_response);
        let (service, handler) = behind(&layer);
        send(&service, request(&[("user", &user)])).await;
        handler.calls()
    };
    let open = hosts[0].exact(TIMEOUT, OnTimeout::Decide);
    let (peek, failures, selected, failing_open) = tokio::join!(
        exact.peek(user.as_bytes()),
        calls_of_handler(&exact, ByResponse::count_failures()),
        calls_of_handler(&exact, ByResponse::count_if(|_| true)),
        calls_of_handler(&open, ByResponse::count_failures()),
    );
    assert_eq!((peek.unwrap().reason(), failures, selected, failing_open), (Some(Reason::OwnerTimeout), 0, 0, 1));

    drop(peer_stall);
    assert_eq!(calls_of_handler(&hosts[0].exact(PATIENCE, OnTimeout::Refuse), ByResponse::count_failures()).await, 1);
    hosts[0].node.close().await;
    assert_eq!(exact.peek(user.as_bytes()).await.unwrap().reason(), Some(Reason::OwnerTimeout));
}
