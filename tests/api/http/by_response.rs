//! Tests costs that depend on the response.

use std::{
    convert::Infallible,
    future::pending,
    task::{Context, Waker},
    time::Duration,
};

use http::HeaderName;
use peerlimit::{
    DynRateLimiter, Limiter, ManualClock, Op, Quota,
    http::{ByResponse, Limit, RateLimitLayer, key},
};
use peerlimit_testkit::{
    http::{Body, Store, behind, request, send},
    log::Log,
};
use tokio::time::{sleep, timeout};
use tower::{Layer as _, ServiceExt as _};

fn limiter(count: u64) -> Limiter {
    Limiter::local(Quota::per_hour(count))
}

#[tokio::test]
async fn only_failed_requests_are_charged() {
    let attempts = limiter(2);
    let layer = RateLimitLayer::new(attempts.clone(), key::same()).by_response(ByResponse::count_failures());
    let (service, handler) = behind(&layer);
    for _ in 0..10 {
        let answer = send(&service, request(&[])).await;
        assert_eq!((answer.status, answer.field("ratelimit").contains("r=2")), (200, true));
    }
    let failed = send(&service, request(&[("x-status", "401")])).await;
    assert!(
        failed.field("ratelimit").contains("r=1"),
        "the `ratelimit` field does not reflect the charge: {}",
        failed.field("ratelimit")
    );
    assert_eq!(send(&service, request(&[("x-status", "500")])).await.status, 500);
    assert_eq!(send(&service, request(&[])).await.status, 429);
    assert_eq!(handler.calls(), 12);
}

#[tokio::test]
async fn only_requests_selected_by_a_function_are_charged() {
    let layer = RateLimitLayer::new(limiter(1), key::same())
        .by_response(ByResponse::count_if(|head| head.headers().contains_key("x-expensive")));
    let (service, _) = behind(&layer);
    assert_eq!(send(&service, request(&[("x-status", "500")])).await.status, 500);
    assert_eq!(send(&service, request(&[("x-answer-x-expensive", "yes")])).await.status, 200);
    assert_eq!(send(&service, request(&[])).await.status, 429);
}

#[tokio::test]
async fn server_errors_are_refunded() {
    let limiter = limiter(2);
    let layer = RateLimitLayer::new(limiter.clone(), key::same()).by_response(ByResponse::refund_server_errors());
    let (service, _) = behind(&layer);
    for _ in 0..10 {
        let answer = send(&service, request(&[("x-status", "503")])).await;
        assert_eq!((answer.status, answer.field("ratelimit").contains("r=2;t=0")), (503, true));
    }
    for status in [200, 404] {
        assert_eq!(send(&service, request(&[("x-status", &status.to_string())])).await.status, status);
    }
    assert_eq!(send(&service, request(&[])).await.status, 429);
}

#[tokio::test]
async fn refund_is_never_more_than_the_request_consumed() {
    let limiter = limiter(2);
    let scope = limiter.default_scope().clone();
    let layer = RateLimitLayer::new(limiter.clone(), key::same()).by_response(ByResponse::refund_server_errors());
    let (service, _) = behind(&layer);
    for _ in 0..2 {
        assert_eq!(send(&service, request(&[])).await.status, 200);
    }
    scope.set_shadow(true);
    assert_eq!(send(&service, request(&[("x-status", "503")])).await.status, 503);
    assert_eq!(limiter.peek("").remaining, 0, "the refund should only pay back the debt");
    scope.exempt("");
    assert_eq!(send(&service, request(&[("x-status", "503")])).await.status, 503);
    scope.release("");
    assert_eq!(limiter.peek("").remaining, 0, "an exempt request should get no refund");
}

/// Sends two requests with an initial cost of 10. Returns their total cost, and the number of warnings.
async fn cost_and_warnings(fields: &[(&'static str, &'static str)]) -> (u64, usize) {
    let log = Log::default();
    let _capture = log.capture_thread();
    let limiter = Limiter::local_with_clock(Quota::per_day(1_000), ManualClock::new());
    let limit = Limit::new(limiter.clone(), key::same()).cost(|_| 10);
    let layer = RateLimitLayer::limits(limit).by_response(ByResponse::cost_in(HeaderName::from_static("x-cost")));
    for _ in 0..2 {
        assert_eq!(send(&behind(&layer).0, request(fields)).await.status, 200);
    }
    (1_000 - limiter.peek("").remaining, log.text().matches("not a whole number").count())
}

#[tokio::test]
async fn cost_may_have_a_fraction_of_zeros() {
    for (value, cost) in [("400", 400), ("400.0", 400), (" 400.000 ", 400), ("0.0", 0)] {
        assert_eq!(cost_and_warnings(&[("x-answer-x-cost", value)]).await, (2 * cost, 0), "{value:?}");
    }
}

#[tokio::test]
async fn unreadable_cost_keeps_the_initial_cost_and_warns_once() {
    for value in ["0.002", "400.50", "400.", ".0", "4.0.0", "-1", "4e2", "NaN", "", "18446744073709551616"] {
        assert_eq!(cost_and_warnings(&[("x-answer-x-cost", value)]).await, (20, 1), "{value:?}");
    }
    assert_eq!(cost_and_warnings(&[]).await, (20, 0), "a missing field is no mistake");
}

#[tokio::test]
async fn cost_is_read_from_the_response() {
    let limiter = limiter(100);
    let limit = Limit::new(limiter.clone(), key::same()).cost(|_| 10);
    let cost = ByResponse::cost_in(HeaderName::from_static("x-cost"));
    let (service, _) = behind(&RateLimitLayer::limits(limit).by_response(cost));
    let remaining = |cost: &'static str, expected: u64| {
        let (service, limiter) = (service.clone(), limiter.clone());
        async move {
            let answer = send(&service, request(&[("x-answer-x-cost", cost)])).await;
            assert_eq!(answer.field("x-cost"), cost, "the field should remain in the response");
            assert_eq!(limiter.peek("").remaining, expected);
            assert!(answer.field("ratelimit").contains(&format!("r={expected};")));
        }
    };
    remaining("25", 75).await;
    remaining("1", 74).await;
    remaining("10", 64).await;
    remaining("a lot", 54).await;
    remaining("0", 54).await;
    assert!(send(&service, request(&[])).await.field("ratelimit").contains("r=44;"));
    // The cost exceeds the remaining permits, so the key goes into debt.
    remaining("60", 0).await;
    assert_eq!(send(&service, request(&[])).await.status, 429);
}

#[tokio::test]
async fn refused_request_gets_no_refund() {
    let limiter = limiter(1);
    let layer = RateLimitLayer::new(limiter.clone(), key::same()).by_response(ByResponse::refund_if(|_| true));
    let (service, _) = behind(&layer);
    assert!(limiter.allow(""));
    assert_eq!(send(&service, request(&[])).await.status, 429);
    assert_eq!(limiter.peek("").remaining, 0);
}

#[tokio::test]
async fn request_counts_as_failed_if_the_service_fails() {
    let broken =
        || tower::service_fn(|_: http::Request<Body>| async { Err::<http::Response<Body>, _>(std::fmt::Error) });
    for (by_response, remaining) in [
        (ByResponse::count_failures(), 9),
        (ByResponse::refund_server_errors(), 10),
        (ByResponse::cost_in(HeaderName::from_static("x-cost")), 9),
    ] {
        let limiter = limiter(10);
        let layer = RateLimitLayer::new(limiter.clone(), key::same()).by_response(by_response);
        let failed = layer.layer(broken()).oneshot(request(&[])).await;
        assert!(failed.is_err());
        assert_eq!(limiter.peek("").remaining, remaining);
    }
}

#[tokio::test]
async fn failed_request_is_charged_to_all_limits() {
    let [one, two] = [10, 20].map(|count| Store::new(limiter(count)));
    let limits = Limit::new(one.clone(), key::same()).and(Limit::new(two.clone(), key::same()).cost(|_| 3));
    let (service, _) = behind(&RateLimitLayer::limits(limits).by_response(ByResponse::count_failures()));
    send(&service, request(&[("x-status", "400")])).await;
    send(&service, request(&[])).await;
    assert_eq!((one.limiter.peek("").remaining, two.limiter.peek("").remaining), (9, 17));
    assert_eq!(*two.asked.lock().unwrap(), [Op::Peek, Op::Charge, Op::Peek]);
}

#[tokio::test(start_paused = true)]
async fn request_has_its_initial_cost_if_the_client_disconnects() {
    let slow = tower::service_fn(|_: http::Request<Body>| pending::<Result<http::Response<Body>, Infallible>>());
    for by_response in [ByResponse::count_failures(), ByResponse::refund_server_errors(), ByResponse::cost_of(|_, _| 0)]
    {
        let (local, store) = (limiter(10), Store::new(limiter(10)));
        let limit = |limiter| Limit::new(limiter, key::same()).cost(|_| 3);
        let limits = limit(DynRateLimiter::new(store.clone())).and(limit(DynRateLimiter::new(local.clone())));
        let service = RateLimitLayer::limits(limits).by_response(by_response).layer(slow);
        assert!(timeout(Duration::from_secs(1), service.oneshot(request(&[]))).await.is_err());
        sleep(Duration::from_secs(1)).await;
        assert_eq!((local.peek("").remaining, store.limiter.peek("").remaining), (7, 7));
    }
}

#[tokio::test(start_paused = true)]
async fn disconnect_at_any_point_charges_a_failure_once() {
    for polls in 0..12 {
        let [one, two] = [(); 2].map(|()| Store::new(limiter(10)));
        let limits = Limit::new(one.clone(), key::same()).and(Limit::new(two.clone(), key::same()));
        let (service, handler) = behind(&RateLimitLayer::limits(limits).by_response(ByResponse::count_failures()));
        let mut future = Box::pin(service.oneshot(request(&[("x-status", "401")])));
        let _is_done = (0..polls).any(|_| future.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready());
        drop(future);
        sleep(Duration::from_secs(1)).await;
        let charged = [one, two].map(|store| 10 - store.limiter.peek("").remaining);
        assert_eq!(charged, [handler.calls() as u64; 2], "after {polls} polls");
    }
}
