//! Callers on several real nodes that wait for the same key.

use std::{
    pin::pin,
    task::{Context, Poll, Waker},
    thread,
    time::{Duration, Instant},
};

use peerlimit::{Limiter, OnTimeout, Quota, Wait, Window};
use peerlimit_testkit::wait_async::eventually;
use tokio::{sync::mpsc, task::JoinSet, time::timeout};

const PATIENCE: Duration = Duration::from_secs(60);

pub(super) async fn cluster<const N: usize>(quota: Quota) -> [Limiter; N] {
    let mut nodes: Vec<Limiter> = Vec::new();
    for _ in 0..N {
        let seeds: Vec<_> = nodes.iter().filter_map(Limiter::local_addr).collect();
        let builder = Limiter::builder(quota).bind(([127, 0, 0, 1], 0).into()).discover(seeds);
        nodes.push(builder.suspicion_timeout(10 * PATIENCE).start().await.unwrap());
    }
    eventually("all nodes are ready", || nodes.iter().all(|node| node.is_ready() && node.members().len() == N)).await;
    nodes.try_into().unwrap()
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    Ordinary,
    Several,
    Exact,
}

/// Lets each node call at its cost, and checks that the nodes rotate, and that a provider accepts their calls.
async fn assert_turns(kind: Kind, costs: [u64; 3]) {
    const GAP: Duration = Duration::from_millis(100);
    let nodes = cluster::<3>(Quota::every(GAP).burst(costs[2])).await;
    let provider = Limiter::local(Quota::every(GAP / 2).burst(costs[2]));
    let (mut workers, (calls, mut called)) = (JoinSet::new(), mpsc::unbounded_channel());
    for (index, (node, cost)) in nodes.into_iter().zip(costs).enumerate() {
        let (calls, provider) = (calls.clone(), provider.clone());
        workers.spawn(async move {
            let (scope, daily) = (node.default_scope(), node.scope("daily", Quota::per_day(100_000)));
            let (exact, both) = (scope.exact(), [(&daily, "api", 1), (scope, "api", cost)]);
            loop {
                let waited = match kind {
                    Kind::Ordinary => scope.until_ready_n("api", cost, Wait::FOREVER).await,
                    Kind::Several => node.until_all_ready(&both, Wait::FOREVER).await,
                    Kind::Exact => exact.until_ready_n("api", cost, Wait::FOREVER).await,
                };
                calls.send((index, waited.is_ok() && provider.check_n("api", cost).allowed)).unwrap();
            }
        });
    }
    // A stall of the machine may break the rotation, so wait for four whole rounds.
    let (mut run, began) = (Vec::new(), Instant::now());
    while run.len() < 12 {
        assert!(began.elapsed() < 2 * PATIENCE, "{kind:?}, {costs:?}: the nodes take no turns");
        let (node, is_accepted) = timeout(PATIENCE, called.recv()).await.unwrap().unwrap();
        if !is_accepted || run.iter().rev().take(2).any(|earlier| *earlier == node) {
            run.clear();
        }
        run.push(node);
    }
}

#[tokio::test]
#[ignore = "takes seconds"]
async fn nodes_take_turns() {
    let [a, b, c] = [Kind::Ordinary, Kind::Several, Kind::Exact].map(|kind| assert_turns(kind, [1; 3]));
    tokio::join!(a, b, c);
}

#[tokio::test]
#[ignore = "takes seconds"]
async fn node_with_costly_calls_gets_its_turns() {
    tokio::join!(assert_turns(Kind::Ordinary, [1, 1, 5]), assert_turns(Kind::Exact, [1, 1, 5]));
}

#[tokio::test]
async fn cancelled_waits_neither_stop_others_nor_exceed_the_quota() {
    let nodes = cluster::<2>(Quota::per_day(3)).await;
    let strict = |node: &Limiter| node.default_scope().exact().timeout(PATIENCE).unwrap().on_timeout(OnTimeout::Refuse);
    let scopes = nodes.each_ref().map(strict);
    assert!(scopes[0].check_n("api", 3).await.unwrap().allowed);
    for scope in scopes.iter().cycle().take(20) {
        timeout(Duration::from_millis(2), scope.until_ready("api")).await.unwrap_err();
    }
    for scope in &scopes {
        assert_eq!(scope.usage("api").await.unwrap().used, 3);
    }
    scopes[0].reset("api").await.unwrap();
    for scope in scopes.iter().cycle().take(3) {
        timeout(PATIENCE, scope.until_ready("api")).await.unwrap().unwrap();
    }
    assert!(!scopes[1].check("api").await.unwrap().allowed);
}

#[tokio::test]
async fn waiting_goes_on_while_the_owner_is_silent() {
    let [owner, node] = cluster(Quota::per_day(2)).await;
    owner.simulate_crash();
    for key in 0..20 {
        // The second caller must not fail just because the first one is asking for its turn.
        let both = async { tokio::join!(node.until_ready([key]), node.until_ready_n([key], 1, Duration::ZERO)) };
        assert_eq!(timeout(PATIENCE, both).await, Ok((Ok(()), Ok(()))));
    }
    assert_eq!(node.stats().owner_timeouts, 0);
}

#[tokio::test]
async fn cost_beyond_the_rest_of_a_window_holds_up_no_other_node() {
    let [costly, cheap] = cluster(Quota::per_calendar(100, Window::Year)).await;
    assert!(costly.check_n("api", 60).allowed);
    eventually("the count has arrived", || cheap.usage("api").used == 60).await;
    let calls = async {
        for _ in 0..40 {
            cheap.until_ready("api").await.unwrap();
        }
    };
    tokio::select! {
        biased;
        waited = costly.until_ready_n("api", 50, Wait::FOREVER) => panic!("{waited:?}"),
        called = timeout(PATIENCE, calls) => called.unwrap(),
    }
}

#[tokio::test]
async fn caller_with_many_permits_or_no_runtime_takes_no_turn() {
    let [node, _peer] = cluster(Quota::per_calendar(1_000_000, Window::Year)).await;
    let first_poll = || pin!(node.until_ready("api")).poll(&mut Context::from_waker(Waker::noop()));
    assert!(node.check_n("api", 600_000).allowed);
    assert_eq!(first_poll(), Poll::Ready(Ok(())));
    assert!(node.check_n("api", 399_990).allowed);
    assert_eq!(thread::scope(|threads| threads.spawn(first_poll).join().unwrap()), Poll::Ready(Ok(())));
}
