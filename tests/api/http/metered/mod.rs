//! Tests of metered reservations. `tests/isolated/metered` has the endings in HTTP/1.1, and the stops of `run`.

mod closing;
mod protocols;
mod responses;
mod samples;
mod spending;

use std::time::Duration;

use allocation_counter::measure;
use axum::{
    Router,
    extract::Path,
    response::sse::{Event, KeepAlive, Sse},
    routing::{any, get},
};
use peerlimit::{
    Configured, DynRateLimiter, Limiter, RateLimiter as _, Rules,
    http::{ByResponse, RateLimitLayer},
};
use peerlimit_testkit::{
    gateway::{
        Gateway, Kind, MAXIMUM, PACE, QUOTA, Taken, assert_count, by_customer, forgetful, metered_tokens, metering,
        model,
    },
    http::Store,
    virtual_net::network,
};
use tokio::time::{sleep, timeout};
use tokio_stream::StreamExt as _;

const SECOND: Duration = Duration::from_secs(1);

fn local() -> Configured {
    Kind::Approximate.handle(&Limiter::local(QUOTA))
}

/// Sends a request, and returns what it has cost in each limiter.
async fn costs<const N: usize>(gateway: &Gateway, request: &str, limiters: &[Limiter; N]) -> [u64; N] {
    gateway.send(request, request).await.read_to_end().await;
    sleep(SECOND).await;
    limiters.each_ref().map(|limiter| limiter.usage(request).used)
}

#[tokio::test(start_paused = true)]
async fn clients_that_leave_while_the_handler_waits_for_the_provider_pay_nothing() {
    for kind in Kind::ALL {
        let (_node, own, peer) = kind.cluster().await;
        let gateway = Gateway::serve(model().layer(metering(own)));
        let mut clients = Vec::new();
        for _ in 0..3 {
            clients.push(gateway.send("GET /0/queues", "ann").await);
        }
        assert_count(&peer, "ann", 3 * MAXIMUM).await;
        drop(clients);
        assert_count(&peer, "ann", 0).await;
    }
}

#[tokio::test(start_paused = true)]
async fn client_that_leaves_during_the_decision_pays_nothing() {
    const PATIENCE: Duration = Duration::from_millis(10);
    let network = network();
    let (nodes, _) = network.settled_cluster::<2>(|| Limiter::builder(QUOTA)).await;
    let [own, peer] = nodes.each_ref().map(|node| Kind::Exact.handle(node));
    let gateway = Gateway::serve(model().layer(metering(own.clone())));
    network.set_delay_millis(20..=20);
    let mut interrupted = 0;
    for customer in (0..16).map(|number| format!("customer {number}")) {
        // The earlier cost would show a refund that is too large.
        assert!(own.check_n(&customer, 7).await.unwrap().allowed);
        interrupted += u32::from(timeout(PATIENCE, own.meter(&customer, MAXIMUM)).await.is_err());
        assert_count(&peer, &customer, 7).await;

        let client = gateway.send("GET /0/queues", &customer).await;
        sleep(PATIENCE).await;
        drop(client);
        assert_count(&peer, &customer, 7).await;

        if let Ok(answer) = timeout(PATIENCE, own.reserve(&customer, MAXIMUM)).await {
            answer.unwrap().1.settle(0).await;
        }
        assert_count(&peer, &customer, 7).await;

        let _refused = timeout(PATIENCE, own.meter(&customer, QUOTA.burst_size())).await;
        assert_count(&peer, &customer, 7).await;
    }
    assert_ne!(interrupted, 0, "the peer owns no key");
}

#[tokio::test(start_paused = true)]
async fn maximum_and_estimate_in_one_layer_share_the_sum_but_not_their_defaults() {
    let limiters = [(); 2].map(|()| Limiter::local(QUOTA));
    let [metered, estimated] = limiters.clone().map(by_customer);
    let layer = RateLimitLayer::limits(metered.meter(|_| MAXIMUM).and(estimated.reserve(|_| 300)));
    let gateway = Gateway::serve(model().layer(layer));
    assert_eq!(costs(&gateway, "GET /40/ends", &limiters).await, [40, 40]);
    assert_eq!(costs(&gateway, "GET /0/is_down", &limiters).await, [0, 300]);
}

#[tokio::test(start_paused = true)]
async fn cost_if_untaken_applies_only_to_the_estimate() {
    let limiters = [(); 2].map(|()| Limiter::local(QUOTA));
    let [metered, estimated] = limiters.clone().map(by_customer);
    let layer = RateLimitLayer::limits(metered.meter(|_| MAXIMUM).and(estimated.reserve(|_| 300))).cost_if_untaken(0);
    let gateway = Gateway::serve(model().route("/forgets", get(async || "an answer")).layer(layer));
    assert_eq!(costs(&gateway, "GET /40/ends", &limiters).await, [40, 40]);
    assert_eq!(costs(&gateway, "GET /0/ends", &limiters).await, [0, 300]);
    assert_eq!(costs(&gateway, "GET /absent", &limiters).await, [0, 0]);
    assert_eq!(costs(&gateway, "GET /forgets", &limiters).await, [0, 0]);
}

#[tokio::test(start_paused = true)]
async fn stream_costs_its_tokens_after_its_head_has_waited_for_a_store() {
    let limiters = [(); 2].map(|()| Limiter::local(QUOTA));
    let metered = by_customer(DynRateLimiter::new(limiters[0].clone())).meter(|_| MAXIMUM);
    let stored = by_customer(DynRateLimiter::new(Store::new(limiters[1].clone())));
    let layer = RateLimitLayer::limits(metered.and(stored)).by_response(ByResponse::count_if(|_| true));
    let gateway =
        Gateway::serve(model().route("/forgets", get(async |taken: Taken| forgetful(taken, "ends"))).layer(layer));
    assert_eq!(costs(&gateway, "GET /40/ends", &limiters).await, [40, 1]);
    assert_eq!(costs(&gateway, "GET /0/is_down", &limiters).await, [0, 1]);
    assert_eq!(costs(&gateway, "GET /forgets", &limiters).await, [0, 1]);
}

#[tokio::test(start_paused = true)]
async fn stream_without_a_token_and_a_cached_answer_are_free() {
    let silent = async |reservation: Taken| {
        let events = metered_tokens(reservation.0, 0, "ends_later".into()).map(|token| token.map(|_| Event::default()));
        Sse::new(events).keep_alive(KeepAlive::new().interval(PACE / 2))
    };
    let one_event = async |reservation: Taken, Path(data): Path<String>| {
        let events = metered_tokens(reservation.0, 0, "ends".into()).map(|token| token.map(|_| Event::default()));
        Sse::new(tokio_stream::once(Ok(Event::default().data(data))).chain(events))
    };
    let app = Router::new().route("/keep_alive", get(silent)).route("/event/{data}", get(one_event));
    let limiters = [Limiter::local(QUOTA)];
    let gateway = Gateway::serve(app.route("/cached", get("an answer")).layer(metering(limiters[0].clone())));
    for request in ["GET /keep_alive", "GET /event/error", "GET /event/[DONE]", "GET /cached"] {
        assert_eq!(costs(&gateway, request, &limiters).await, [0], "{request}");
    }
}

#[tokio::test(start_paused = true)]
async fn answered_preflight_is_free() {
    let limit = local();
    let app = Router::new()
        .route("/cors", get(()).options([("access-control-allow-methods", "GET")]))
        .route("/any_method", any(async |reservation: Taken| reservation.add_cost(7)));
    let gateway = Gateway::serve(app.layer(metering(limit.clone())));
    let fields = "connection: close\r\norigin: https://example.com\r\naccess-control-request-method: GET";
    for (request, cost) in [("OPTIONS /cors", 0), ("OPTIONS /any_method", 7)] {
        gateway.send_with(request, request, fields).await.read_to_end().await;
        assert_count(&limit, request, cost).await;
    }
}

#[tokio::test(start_paused = true)]
async fn exempt_request_stays_free_if_the_exemption_ends_during_its_reservation() {
    for is_metered in [true, false] {
        let limit = local();
        limit.scope().set_rules(Rules::new().exempt("ann")).unwrap();
        let reserved = if is_metered { limit.meter("ann", MAXIMUM).await } else { limit.reserve("ann", 500).await };
        let (decision, reservation) = reserved.unwrap();
        assert!(decision.exempt);
        limit.scope().set_rules(Rules::new()).unwrap();
        assert!(limit.check_n("ann", 1_000).await.unwrap().allowed);
        reservation.add_cost(40);
        drop(reservation);
        assert_count(&limit, "ann", 1_000).await;
    }
}

#[tokio::test]
async fn wrapper_that_turns_requests_into_peeks_consumes_nothing() {
    let scope = local().scope();
    scope.set_rules(Rules::new().lockout(Duration::from_mins(1))).unwrap();
    let dry_run = closing::Wrapper(scope.clone(), |mut call| {
        call.op = peerlimit::Op::Peek;
        call
    });
    let (_, reservation) = dry_run.reserve(b"ann", 3).await.unwrap();
    assert_eq!(scope.usage("ann").used, 0);
    reservation.settle(5).await;
    assert_eq!(scope.usage("ann").used, 0);
}

#[tokio::test]
async fn add_cost_allocates_nothing() {
    let (_, reservation) = local().meter("ann", MAXIMUM).await.unwrap();
    assert_eq!(measure(|| (0..1_000).for_each(|_| reservation.add_cost(1))).count_total, 0);
}
