//! Exact scopes on real nodes, with and without a secret, and with an owner that hangs.

use std::{sync::mpsc, thread, time::Duration};

use peerlimit::{Exact, Limiter, OnTimeout, Op, Quota, RateLimiter as _, Reason, Secrets, StaticDiscoverer, WaitError};
use peerlimit_testkit::{ports::free_port, wait_async::eventually};
use tokio::{sync::oneshot, task::JoinSet};

/// A quota too slow to refill a permit during a test.
const SLOW: Quota = Quota::per_day(100);

async fn node(seed: Option<&Limiter>, secret: Option<Secrets>) -> Limiter {
    let seeds = StaticDiscoverer::new(seed.into_iter().filter_map(Limiter::local_addr).map(|addr| addr.to_string()));
    let builder = Limiter::builder(SLOW).bind(([127, 0, 0, 1], free_port()).into()).discover(seeds);
    // A node that hangs must stay a member, however long the test takes.
    let builder = builder.suspicion_timeout(Duration::from_secs(600));
    let builder = match secret {
        Some(secret) => builder.secret(secret),
        None => builder,
    };
    builder.start().await.unwrap()
}

/// Returns the exact scope of a node. Its timeout is so long that no request times out, even on a busy machine.
fn exact(node: &Limiter) -> Exact {
    node.scope("exact", SLOW).exact().timeout(Duration::from_secs(30)).unwrap().on_timeout(OnTimeout::Fail)
}

async fn admits_exactly_the_burst(secret: Option<Secrets>) {
    let first = node(None, secret.clone()).await;
    let nodes = [node(Some(&first), secret.clone()).await, node(Some(&first), secret).await, first];
    eventually("all nodes see each other", || nodes.iter().all(|node| node.members().len() == 3)).await;
    for node in &nodes {
        node.ready().await;
    }
    let scopes = nodes.each_ref().map(exact);
    for key in 0..10_u64 {
        let mut tasks = JoinSet::new();
        for number in 0..240 {
            let scope = scopes[number % 3].clone();
            tasks.spawn(async move { scope.decide(&key.to_le_bytes(), 1).await.unwrap().allowed });
        }
        let admitted = tasks.join_all().await.into_iter().filter(|allowed| *allowed).count();
        assert_eq!(admitted, 100, "key {key}");
    }
    for node in &nodes {
        node.close().await;
    }
    scopes[0].decide(b"new", 1).await.expect_err("a closed node holds no keys");
    let closed = |on_timeout| scopes[0].clone().on_timeout(on_timeout).decide(b"new", 1);
    assert!(!closed(OnTimeout::Refuse).await.unwrap().allowed);
    assert!(closed(OnTimeout::Decide).await.unwrap().allowed, "the default keeps its availability");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_admits_exactly_the_burst_under_concurrent_load() {
    admits_exactly_the_burst(None).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_with_a_secret_admits_exactly_the_burst() {
    admits_exactly_the_burst(Some(Secrets::new([[7; 32]]).unwrap())).await;
}

#[tokio::test]
async fn handles_of_a_scope_share_its_cached_refusals() {
    let first = node(None, None).await;
    let second = node(Some(&first), None).await;
    eventually("two members", || first.members().len() == 2 && second.members().len() == 2).await;
    assert!(exact(&first).check_n("ann", 100).await.unwrap().allowed);
    eventually("the count arrives", || first.scope("exact", SLOW).peek("ann").remaining == 0).await;
    assert!(!exact(&first).check("ann").await.unwrap().allowed);
    let cached = || exact(&first).call_now(Op::Decide { keep: 0 }, b"ann", 1).map(|answer| answer.unwrap().allowed);
    assert_eq!(cached(), Some(false));
    let _state = exact(&first).refund(b"ann", 1).await.unwrap();
    assert_eq!(cached(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exact_scope_works_with_reservations_failover_and_middleware() {
    use http::{Request, Response};
    use peerlimit::{
        http::{RateLimitLayer, key},
        stores::failover::Failover,
    };
    use tower::{Layer as _, ServiceExt as _, service_fn};

    let first = node(None, None).await;
    let nodes = [node(Some(&first), None).await, first];
    eventually("both nodes see each other", || nodes.iter().all(|node| node.members().len() == 2)).await;
    for node in &nodes {
        node.ready().await;
    }
    let [here, there] = nodes.each_ref().map(exact);
    let fallback = Limiter::local(SLOW);
    let failover = Failover::builder(there, fallback).timeout(Duration::from_secs(30)).build().unwrap();
    // With this many keys, each node very probably owns some of them.
    for number in 0..20_u64 {
        let name = number.to_le_bytes();
        let (decision, reservation) = here.reserve(&name, 10).await.unwrap();
        assert!(decision.allowed);
        reservation.settle(30).await;
        assert!(failover.decide(&name, 20).await.unwrap().allowed);
        let by_name = key::from_fn(move |_, key| {
            key.write(name);
            Ok(())
        });
        let service = RateLimitLayer::new(here.clone(), by_name)
            .layer(service_fn(|_: Request<()>| async { Ok::<_, std::convert::Infallible>(Response::new(())) }));
        let mut admitted = 0;
        for _ in 0..60 {
            let response = service.clone().oneshot(Request::new(())).await.unwrap();
            admitted += u32::from(response.status().is_success());
        }
        assert_eq!(admitted, 50, "key {number}: the other 50 permits were already used");
    }
}

#[tokio::test]
async fn caller_chooses_what_happens_when_the_owner_hangs() {
    // Each `OnTimeout` setting needs its own node: after a few timeouts, a node stops asking the hung owner.
    let choices = [
        (OnTimeout::Fail, false),
        (OnTimeout::Refuse, false),
        (OnTimeout::Decide, false),
        (OnTimeout::Refuse, true),
        (OnTimeout::Fail, true),
    ];
    let mut nodes: Vec<Limiter> = Vec::new();
    for _ in choices {
        nodes.push(node(nodes.first(), None).await);
    }
    // The node that will hang gets its own thread. Once all nodes are ready, the thread blocks until `resume` is
    // dropped.
    let seed = nodes[0].clone();
    let (all_ready, may_hang) = oneshot::channel();
    let (resume, resumed) = mpsc::channel::<()>();
    let (hang, hangs) = oneshot::channel();
    let thread = thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let other = node(Some(&seed), None).await;
            other.ready().await;
            may_hang.await.unwrap();
            hang.send(()).unwrap();
            let _dropped = resumed.recv();
        });
    });
    eventually("all nodes see each other", || nodes.iter().all(|node| node.is_ready() && node.members().len() == 6))
        .await;
    // The first hand-over needs all members. It is over once the keys of every owner are decided.
    for node in &nodes {
        let mut requests = JoinSet::new();
        for key in 100..200_u32 {
            let exact = exact(node);
            requests.spawn(async move { exact.check(key.to_le_bytes()).await.unwrap() });
        }
        assert!(requests.join_all().await.iter().all(|decision| decision.allowed));
    }
    all_ready.send(()).unwrap();
    hangs.await.unwrap();
    for (node, (choice, shadow)) in nodes.iter().zip(choices) {
        let scope = node.scope("exact", SLOW);
        scope.set_shadow(shadow);
        let exact = scope.exact().timeout(Duration::from_millis(100)).unwrap().on_timeout(choice);
        let (mut failed, mut refused) = (false, false);
        // The node that hangs owns about ten of these keys.
        for key in 0..60_u32 {
            match exact.decide(&key.to_le_bytes(), 1).await {
                Ok(decision) => {
                    refused |= !decision.allowed;
                    assert!(decision.reason().is_none_or(|reason| reason == Reason::OwnerTimeout));
                }
                Err(error) => {
                    assert_eq!(error.to_string(), "the owner of the key did not answer within 100ms");
                    failed = true;
                }
            }
        }
        let expected = (choice == OnTimeout::Fail && !shadow, choice == OnTimeout::Refuse && !shadow);
        assert_eq!((failed, refused), expected, "{choice:?}, shadow mode {shadow}");
    }
    drop(resume);
    thread.join().unwrap();
}

#[tokio::test]
async fn strict_node_without_peers_decides_from_ready_to_close() {
    let node = node(None, None).await;
    let decide = || exact(&node).call_now(Op::Decide { keep: 0 }, b"key", 40).map(|answer| answer.unwrap().remaining);
    assert_eq!(decide(), None, "the node does not know yet whether it has peers");
    node.ready().await;
    assert_eq!(decide(), Some(60));
    node.close().await;
    assert_eq!(decide(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn callers_on_all_nodes_wait_for_the_same_permits() {
    let first = node(None, None).await;
    let nodes = [node(Some(&first), None).await, first];
    nodes[0].ready().await;
    let scopes = nodes.each_ref().map(|node| exact(node).on_timeout(OnTimeout::Refuse));
    scopes[0].until_ready_n("key", 100, Duration::ZERO).await.unwrap();
    let too_long = scopes[1].until_ready_n("key", 1, Duration::from_secs(60)).await;
    assert!(matches!(too_long, Err(WaitError::TooLong { retry_after: Some(_), .. })), "{too_long:?}");
    assert_eq!(
        scopes[1].until_ready_n("key", 101, Duration::MAX).await,
        Err(WaitError::Impossible { cost: 101, limit: 100 })
    );

    // Six callers wait, and a refund serves four of them.
    let mut callers = JoinSet::new();
    for caller in 0..6 {
        let scope = scopes[caller % 2].clone();
        callers.spawn(async move { scope.until_ready("key").await });
    }
    let _state = scopes[0].call(Op::Refund, b"key", 4).await.unwrap();
    for _ in 0..4 {
        assert_eq!(callers.join_next().await.unwrap().unwrap(), Ok(()));
    }
    assert_eq!(scopes[1].peek(b"key").await.unwrap().remaining, 0);
    assert!(callers.try_join_next().is_none());

    nodes[0].close().await;
    for key in ["unused", "key"] {
        let closed = scopes[0].until_ready(key).await;
        assert!(matches!(closed, Err(WaitError::OwnerTimeout(_))), "{key}: {closed:?}");
    }
}

#[tokio::test]
async fn owner_reports_every_remaining_permit_of_an_odd_quota() {
    let first = node(None, None).await;
    let second = node(Some(&first), None).await;
    second.ready().await;
    let exact = second.scope("odd", Quota::per_day(11)).exact().timeout(Duration::from_secs(30)).unwrap();
    for key in 0..40_u64 {
        let decision = exact.clone().on_timeout(OnTimeout::Fail).decide(&key.to_le_bytes(), 1).await.unwrap();
        assert_eq!(decision.remaining, 10, "key {key}");
    }
}

#[tokio::test]
async fn owner_decides_in_a_scope_that_it_has_not_created() {
    let first = node(None, None).await;
    let second = node(Some(&first), None).await;
    second.ready().await;
    for expected in [true, false] {
        for key in 0..40_u64 {
            assert_eq!(exact(&second).decide(&key.to_le_bytes(), 60).await.unwrap().allowed, expected);
        }
    }
    for key in 0..40_u64 {
        assert_eq!(exact(&first).peek(&key.to_le_bytes()).await.unwrap().remaining, 40);
    }
}

#[tokio::test]
async fn node_without_peers_decides_immediately() {
    let exact = node(None, None).await.scope("exact", SLOW).exact();
    let decided = exact.call_now(Op::Decide { keep: 0 }, b"key", 40).expect("an immediate answer").unwrap();
    assert_eq!((decided.allowed, decided.remaining, decided.policy), (true, 60, "exact"));
    let error = exact.timeout(Duration::ZERO).unwrap_err();
    assert_eq!(error.to_string(), "timeout is 0ns, must be from 1ms to 60s");
}
