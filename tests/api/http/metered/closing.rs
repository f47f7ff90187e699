//! Reservations that are open when their limiter closes.

use std::{
    pin::pin,
    sync::{Arc, Mutex, mpsc},
    thread::{self, ThreadId},
    time::Duration,
};

use peerlimit::{
    Answer, Call, Decider, Decision, DynRateLimiter, Limiter, Op, Policy, RateLimiter as _, Reservation, Scope,
    SpendError, stores::failover::Failover,
};
use peerlimit_testkit::{
    gateway::{Gateway, Kind, MAXIMUM, QUOTA, assert_count, metering, model},
    http::now,
};
use tokio::time::sleep;

use super::SECOND;

/// A wrapper that passes each call through a function.
#[derive(Clone)]
pub(super) struct Wrapper(pub(super) Scope, pub(super) fn(Call) -> Call);

impl Decider for Wrapper {
    type Error = <Scope as Decider>::Error;
    type Deciding = <Scope as Decider>::Deciding;

    fn answer(&self, key: &[u8], call: Call) -> Self::Deciding {
        self.0.answer(key, self.1(call))
    }

    fn answer_now(&self, key: &[u8], call: Call) -> Option<Result<Decision, Self::Error>> {
        self.0.answer_now(key, self.1(call))
    }

    fn describe(&self, key: Option<&[u8]>) -> Policy {
        self.0.describe(key)
    }

    fn refund_clock(&self) -> Option<Duration> {
        self.0.refund_clock()
    }
}

#[tokio::test(start_paused = true)]
async fn peer_counts_the_open_requests_of_a_closed_node_at_their_tokens() {
    for kind in Kind::ALL {
        let (node, own, peer) = kind.cluster().await;
        let gateway = Gateway::serve(model().layer(metering(own)));
        let mut open = Vec::new();
        for (path, cost) in [("0/queues", 0), ("0/stalls", 0), ("40/stalls", 40), ("600/stalls", 600)] {
            for customer in (0..6).map(|number| format!("{path} {number}")) {
                open.push((gateway.send(&format!("GET /{path}"), &customer).await, customer, cost));
            }
        }
        sleep(5 * SECOND).await;
        node.close().await;
        for (_, customer, cost) in &open {
            assert_count(&peer, customer, *cost).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn close_corrects_thousands_of_reservations_in_an_exact_scope() {
    let (node, own, peer) = Kind::Exact.cluster().await;
    let keys = || (0..2_000_u32).map(u32::to_be_bytes);
    let mut open = Vec::new();
    for key in keys() {
        open.push_mut(own.meter(key, MAXIMUM).await.unwrap().1).add_cost(3);
    }
    node.close().await;
    sleep(SECOND).await;
    for key in keys() {
        assert_eq!(peer.usage(key).await.unwrap().used, 3, "{key:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn close_reaches_reservations_behind_wrappers() {
    let limiter = Limiter::local(QUOTA);
    let scope = || limiter.default_scope().clone();
    let reserves_elsewhere = |call| {
        drop(now(pin!(Limiter::local(QUOTA).reserve(b"audit", 1))));
        call
    };
    let wrappers = [
        ("forwarding", DynRateLimiter::new(Wrapper(scope(), |call| call))),
        ("reserving", DynRateLimiter::new(Wrapper(scope(), reserves_elsewhere))),
        ("failover", DynRateLimiter::new(Failover::new(scope(), Limiter::local(QUOTA)))),
    ];
    let mut open = Vec::new();
    for (key, wrapper) in &wrappers {
        open.push_mut(wrapper.reserve(key.as_bytes(), 500).await.unwrap().1).add_cost(3);
    }
    limiter.close().await;
    assert_eq!(wrappers.map(|(key, _)| limiter.usage(key).used), [3; 3]);
}

/// A wrapper that ends a stream at its next immediate call.
#[derive(Clone)]
struct Ending(Scope, Arc<Mutex<Option<Reservation>>>, fn(Reservation));

impl Decider for Ending {
    type Error = <Scope as Decider>::Error;
    type Deciding = <Scope as Decider>::Deciding;

    fn answer(&self, key: &[u8], call: Call) -> Self::Deciding {
        self.0.answer(key, call)
    }

    fn answer_now(&self, key: &[u8], call: Call) -> Option<Result<Decision, Self::Error>> {
        let stream = self.1.lock().unwrap().take();
        stream.map(self.2);
        self.0.answer_now(key, call)
    }

    fn describe(&self, key: Option<&[u8]>) -> Policy {
        self.0.describe(key)
    }

    fn refund_clock(&self) -> Option<Duration> {
        self.0.refund_clock()
    }
}

#[tokio::test]
async fn wrapper_may_settle_its_reservation_during_a_close() {
    let ends: [fn(Reservation); 2] = [drop, |stream| drop(stream.settle(6))];
    for end in ends {
        let limiter = Limiter::local(QUOTA);
        let wrapper = Ending(limiter.default_scope().clone(), Arc::default(), end);
        let (_, stream) = wrapper.reserve(b"ann", 500).await.unwrap();
        stream.add_cost(6);
        *wrapper.1.lock().unwrap() = Some(stream);
        limiter.close().await;
        assert_eq!(limiter.usage("ann").used, 6);
    }
}

/// A wrapper that drops a stream when it is next asked for its policy, and then notes the count of its key.
#[derive(Clone)]
struct Watching(Scope, Arc<Mutex<(Option<Reservation>, Option<u64>)>>);

impl Decider for Watching {
    type Error = <Scope as Decider>::Error;
    type Deciding = <Scope as Decider>::Deciding;

    fn answer(&self, key: &[u8], call: Call) -> Self::Deciding {
        self.0.answer(key, call)
    }

    fn answer_now(&self, key: &[u8], call: Call) -> Option<Result<Decision, Self::Error>> {
        self.0.answer_now(key, call)
    }

    fn describe(&self, key: Option<&[u8]>) -> Policy {
        let (stream, count) = &mut *self.1.lock().unwrap();
        if let Some(stream) = stream.take() {
            drop(stream);
            *count = Some(self.0.usage("ann").used);
        }
        self.0.describe(key)
    }

    fn refund_clock(&self) -> Option<Duration> {
        self.0.refund_clock()
    }
}

#[tokio::test]
async fn close_of_another_limiter_delays_no_settlement() {
    for is_closed in [false, true] {
        let limiter = Limiter::local(QUOTA);
        if is_closed {
            limiter.close().await;
        }
        let wrapper = Watching(limiter.default_scope().clone(), Arc::default());
        let (_, stream) = wrapper.reserve(b"ann", 500).await.unwrap();
        stream.add_cost(6);
        wrapper.1.lock().unwrap().0 = Some(stream);
        Limiter::local(QUOTA).close().await;
        assert_eq!(wrapper.1.lock().unwrap().1, Some(6));
    }
}

/// A store that performs each call at once, but answers later.
#[derive(Clone)]
struct Distant(Scope);

impl Decider for Distant {
    type Error = <Scope as Decider>::Error;
    type Deciding = Answer<Self::Error>;

    fn answer(&self, key: &[u8], call: Call) -> Self::Deciding {
        let answer = self.0.answer(key, call);
        Box::pin(async {
            sleep(SECOND / 10).await;
            answer.await
        })
    }

    fn answer_now(&self, _: &[u8], _: Call) -> Option<Result<Decision, Self::Error>> {
        None
    }

    fn describe(&self, key: Option<&[u8]>) -> Policy {
        self.0.describe(key)
    }

    fn refund_clock(&self) -> Option<Duration> {
        self.0.refund_clock()
    }
}

#[tokio::test(start_paused = true)]
async fn spend_waits_for_no_task_of_a_close_whose_runtime_is_blocked() {
    let limiter = Limiter::local(QUOTA);
    let (_, budget) = Distant(limiter.default_scope().clone()).reserve(b"ann", 50).await.unwrap();
    let mut under_way = pin!(budget.spend(100));
    assert!(tokio::time::timeout(Duration::ZERO, &mut under_way).await.is_err());
    let blocked = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    thread::scope(|scope| drop(scope.spawn(|| blocked.block_on(limiter.close()))));
    let ends = tokio::join!(under_way, budget.spend(100));
    blocked.shutdown_background();
    assert_eq!(ends, (Err(SpendError::Ended), Err(SpendError::Ended)));
}

#[tokio::test(start_paused = true)]
async fn close_refunds_the_pieces_that_are_under_way() {
    let limiter = Limiter::local(QUOTA);
    let (_, budget) = Distant(limiter.default_scope().clone()).reserve(b"ann", 50).await.unwrap();
    budget.spend(50).await.unwrap();
    let spending = tokio::spawn(async move { budget.spend(1).await });
    sleep(SECOND / 100).await;
    assert_eq!(limiter.usage("ann").used, 100);
    limiter.close().await;
    assert_eq!(limiter.usage("ann").used, 50);
    assert_eq!(spending.await.unwrap(), Err(SpendError::Ended));
}

/// A wrapper that records the thread of each refund. During the first one, another thread closes another limiter.
#[derive(Clone)]
struct Overlapping {
    scope: Scope,
    threads: Arc<Mutex<Vec<ThreadId>>>,
}

impl Decider for Overlapping {
    type Error = <Scope as Decider>::Error;
    type Deciding = <Scope as Decider>::Deciding;

    fn answer(&self, key: &[u8], call: Call) -> Self::Deciding {
        let is_first_refund = call.op == Op::Refund && {
            let mut threads = self.threads.lock().unwrap();
            threads.push(thread::current().id());
            threads.len() == 1
        };
        if is_first_refund {
            let (closing, closed) = mpsc::channel::<()>();
            thread::spawn(move || {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
                runtime.block_on(Limiter::local(QUOTA).close());
                drop(closing);
            });
            // The other close may have to wait for this call.
            let _has_closed = closed.recv_timeout(SECOND / 5);
        }
        self.scope.answer(key, call)
    }

    fn answer_now(&self, _: &[u8], _: Call) -> Option<Result<Decision, Self::Error>> {
        None
    }

    fn describe(&self, key: Option<&[u8]>) -> Policy {
        self.scope.describe(key)
    }

    fn refund_clock(&self) -> Option<Duration> {
        self.scope.refund_clock()
    }
}

#[tokio::test(start_paused = true)]
async fn overlapping_close_of_another_limiter_takes_no_corrections() {
    let limiter = Limiter::local(QUOTA);
    let wrapper = Overlapping { scope: limiter.default_scope().clone(), threads: Arc::default() };
    let mut open = Vec::new();
    for key in [b"ann", b"bob"] {
        open.push_mut(wrapper.reserve(key, 500).await.unwrap().1).add_cost(3);
    }
    limiter.close().await;
    let threads = wrapper.threads.lock().unwrap().clone();
    assert_eq!(threads, [thread::current().id(); 2]);
}

#[tokio::test]
async fn close_counts_an_estimate_unless_a_cost_is_named() {
    let limiter = Limiter::local(QUOTA);
    let (_, named) = limiter.reserve(b"ann", 500).await.unwrap();
    let (_, _unnamed) = limiter.reserve(b"bob", 500).await.unwrap();
    named.set_cost_if_dropped(120);
    limiter.close().await;
    assert_eq!(["ann", "bob"].map(|key| limiter.usage(key).used), [120, 500]);
}

#[tokio::test(start_paused = true)]
async fn limiter_goes_on_metering_after_a_close() {
    let limiter = Limiter::local(QUOTA);
    let limit = Kind::Approximate.handle(&limiter);
    let gateway = Gateway::serve(model().layer(metering(limit.clone())));
    let mut client = gateway.send("GET /40/ends", "ann").await;
    client.read_tokens(10).await;
    limiter.close().await;
    assert_eq!(limit.scope().usage("ann").used, 10);
    assert_eq!(client.read_to_end().await.tokens(), 40);
    assert_count(&limit, "ann", 40).await;

    let _open = limit.meter("bob", MAXIMUM).await.unwrap();
    assert_count(&limit, "bob", MAXIMUM).await;
}
