//! Callers on several nodes that wait for the same key.

use std::{
    pin::pin,
    task::{Context, Poll, Waker},
    thread,
    time::Duration,
};

use peerlimit::{Clock, Limiter, OnTimeout, Quota, Wait, Window};
use peerlimit_testkit::virtual_net::{TIMEOUT, delivered, ready_nodes, start_date};
use tokio::{sync::mpsc, task::JoinSet, time::timeout};

const PATIENCE: Duration = Duration::from_secs(2);

pub(super) async fn cluster<const N: usize>(quota: Quota) -> [Limiter; N] {
    ready_nodes(|| Limiter::builder(quota).suspicion_timeout(Duration::from_secs(600))).await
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
    let provider = Limiter::local_with_clock(Quota::every(GAP / 2).burst(costs[2]), Clock::tokio(start_date()));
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
    let mut calls = Vec::new();
    for _ in 0..24 {
        calls.push(timeout(PATIENCE, called.recv()).await.unwrap().unwrap());
    }
    // The first calls find a full bucket, and no line yet.
    for round in calls[9..].windows(3) {
        assert!((0..3).all(|node| round.contains(&(node, true))), "{kind:?}, {costs:?}: {calls:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn nodes_take_turns() {
    let [a, b, c] = [Kind::Ordinary, Kind::Several, Kind::Exact].map(|kind| assert_turns(kind, [1; 3]));
    tokio::join!(a, b, c);
}

#[tokio::test(start_paused = true)]
async fn node_with_costly_calls_gets_its_turns() {
    tokio::join!(assert_turns(Kind::Ordinary, [1, 1, 5]), assert_turns(Kind::Exact, [1, 1, 5]));
}

#[tokio::test(start_paused = true)]
async fn cancelled_waits_neither_stop_others_nor_exceed_the_quota() {
    let nodes = cluster::<2>(Quota::per_day(3)).await;
    let strict = |node: &Limiter| node.default_scope().exact().timeout(TIMEOUT).unwrap().on_timeout(OnTimeout::Refuse);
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

#[tokio::test(start_paused = true)]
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

#[tokio::test(start_paused = true)]
async fn cost_beyond_the_rest_of_a_window_holds_up_no_other_node() {
    let [costly, cheap] = cluster(Quota::per_calendar(100, Window::Year)).await;
    assert!(costly.check_n("api", 60).allowed);
    delivered("the count has arrived", || cheap.usage("api").used == 60).await;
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

#[tokio::test(start_paused = true)]
async fn costly_call_keeps_its_place_while_a_sliding_window_refills() {
    const PERIOD: Duration = Duration::from_secs(60);
    let [costly, cheap] = cluster(Quota::per_sliding(10, PERIOD)).await;
    // The permits return one at a time, so a cheap call always fits first.
    for _ in 0..10 {
        assert!(cheap.allow("api"));
        tokio::time::sleep(PERIOD / 10).await;
    }
    let calls = async {
        for _ in 0..5 {
            cheap.until_ready("api").await.unwrap();
        }
    };
    tokio::select! {
        biased;
        waited = costly.until_ready_n("api", 3, Wait::FOREVER) => waited.unwrap(),
        () = calls => panic!("the cheap calls have overtaken the costly one"),
    }
}

#[tokio::test(start_paused = true)]
async fn caller_takes_a_turn_only_for_scarce_permits_even_without_a_runtime() {
    let [node, _peer] = cluster(Quota::per_calendar(1_000_000, Window::Year)).await;
    let first_poll = || pin!(node.until_ready("api")).poll(&mut Context::from_waker(Waker::noop()));
    assert!(node.check_n("api", 600_000).allowed);
    assert_eq!(first_poll(), Poll::Ready(Ok(())));
    assert!(node.check_n("api", 399_990).allowed);
    assert_eq!(thread::scope(|threads| threads.spawn(first_poll).join().unwrap()), Poll::Pending);
}
