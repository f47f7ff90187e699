//! What a response says of a reservation: its header fields, and the refusal after a failed `spend`.

use std::{convert::Infallible, sync::atomic::Ordering::Relaxed};

use axum::{Router, body::Body, extract::Path, http::StatusCode, response::IntoResponse, routing::get};
use peerlimit::{
    Configured, DynRateLimiter, Quota,
    http::{ByResponse, HeaderStyle, OnError, RateLimitLayer},
};
use peerlimit_testkit::{
    gateway::{Gateway, Kind, QUOTA, Taken, assert_count, by_customer, metering},
    streams::{PIECE, yearly},
};
use tokio::time::sleep;

use super::{
    SECOND,
    spending::{Flaky, scope, used},
};

fn routes() -> Router {
    type Cost = Path<u64>;
    let spends = async |budget: Taken, Path(cost): Cost| Ok::<_, StatusCode>(budget.spend(cost).await?);
    let in_own_words = async |budget: Taken, Path(cost): Cost| {
        budget.spend(cost).await.map_err(|error| (StatusCode::from(error), "buy more"))
    };
    let takes_less = async |budget: Taken, Path(cost): Cost| {
        assert!(budget.spend(cost).await.is_err());
        budget.spend(10).await.map(|()| StatusCode::TOO_MANY_REQUESTS).unwrap()
    };
    let streams = async |budget: Taken, Path(cost): Cost| {
        budget.add_cost(cost);
        Body::from_stream(tokio_stream::StreamExt::map(tokio_stream::once("part"), move |part| {
            budget.add_cost(1);
            Ok::<_, Infallible>(part)
        }))
    };
    let spends_and_settles = async |budget: Taken, Path(cost): Cost| {
        budget.spend(cost).await.unwrap();
        budget.settle(cost);
    };
    Router::new()
        .route("/spends/{cost}", get(spends))
        .route("/spends_and_settles/{cost}", get(spends_and_settles))
        .route("/adds/{cost}", get(async |budget: Taken, Path(cost): Cost| budget.add_cost(cost)))
        .route("/settles/{cost}", get(async |budget: Taken, Path(cost): Cost| drop(budget.settle(cost))))
        .route("/streams/{cost}", get(streams))
        .route("/in_own_words/{cost}", get(in_own_words))
        .route("/takes_less/{cost}", get(takes_less))
        .route("/ignores/{cost}", get(async |budget: Taken, Path(cost): Cost| _ = budget.spend(cost).await))
}

async fn get_as_ann(gateway: &Gateway, path: &str) -> String {
    gateway.send(&format!("GET {path}"), "ann").await.read_to_end().await.text()
}

fn field<'a>(response: &'a str, name: &str) -> Option<&'a str> {
    response.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
}

/// Returns the response without the field `date`, which follows the real clock.
fn undated(response: &str) -> Vec<&str> {
    response.lines().filter(|line| !line.starts_with("date: ")).collect()
}

#[tokio::test(start_paused = true)]
async fn headers_show_a_cost_that_is_final_at_the_head() {
    for is_metered in [true, false] {
        for (path, remaining) in [("/spends/10", 490), ("/adds/10", 490), ("/settles/10", 490), ("/streams/10", 0)] {
            let limit = by_customer(scope(yearly(500)));
            let limit = if is_metered { limit.meter(|_| 500) } else { limit.reserve(|_| 500) };
            let response = get_as_ann(&Gateway::serve(routes().layer(RateLimitLayer::limits(limit))), path).await;
            assert!(field(&response, "ratelimit").unwrap().contains(&format!(";r={remaining};")), "{response}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn headers_equal_those_of_a_plain_request_of_the_same_cost() {
    let styles = [HeaderStyle::Draft10, HeaderStyle::RateLimit, HeaderStyle::XRateLimit];
    for quota in [yearly(1_000), Quota::per_hour(1_000), Quota::per_sliding(1_000, 3_600 * SECOND)] {
        for cost in [1, 10, PIECE, 120, 1_000] {
            let plain = RateLimitLayer::limits(by_customer(scope(quota)).cost(move |_| cost)).headers(styles);
            let plain = Gateway::serve(Router::new().route("/", get(())).layer(plain));
            let metered = RateLimitLayer::limits(by_customer(scope(quota)).meter(|_| PIECE)).headers(styles);
            let metered = Gateway::serve(routes().layer(metered));
            let [expected, response] =
                [get_as_ann(&plain, "/").await, get_as_ann(&metered, &format!("/spends/{cost}")).await];
            assert_eq!(undated(&response), undated(&expected), "{quota}, {cost}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn headers_show_the_final_cost_in_each_kind_of_scope() {
    for kind in Kind::ALL {
        let (_node, own, _peer) = kind.cluster().await;
        let gateway = Gateway::serve(routes().layer(metering(own)));
        // Each node owns some of these keys.
        for customer in (0..8).map(|number| format!("customer {number}")) {
            let response = gateway.send("GET /spends/10", &customer).await.read_to_end().await.text();
            assert!(response.contains(&format!(";r={};", QUOTA.burst_size() - 10)), "{response}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn headers_show_the_window_of_the_last_piece() {
    for path in ["/spends/100", "/spends_and_settles/100"] {
        let minute = scope("600 per calendar minute".parse().unwrap());
        assert!(minute.check_n("ann", 540).await.unwrap().allowed);
        let layer = RateLimitLayer::limits(by_customer(minute).meter(|_| PIECE));
        let gateway = Gateway::serve(routes().layer(layer));
        let client = gateway.send(&format!("GET {path}"), "ann").await;
        sleep(61 * SECOND).await;
        let response = client.read_to_end().await.text();
        assert_eq!(field(&response, "ratelimit"), Some(r#""month";r=550;t=60"#), "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn refusal_names_no_limit_that_has_only_delayed_the_request() {
    let minute = Configured::from(super::spending::limiter().scope("minute", Quota::per_second(100).burst(1_000)));
    assert!(minute.check_n("ann", 100).await.unwrap().allowed);
    let limits = by_customer(minute).reserve(|_| PIECE).and(by_customer(begun_month().await).meter(|_| PIECE));
    let response = get_as_ann(&Gateway::serve(routes().layer(RateLimitLayer::limits(limits))), "/spends/950").await;
    assert!(response.contains(r#""violated-policies":["month"]"#), "{response}");
}

/// The store may have counted the first piece, so that piece is neither charged nor refunded.
#[tokio::test(start_paused = true)]
async fn request_whose_admission_has_failed_open_holds_its_further_pieces() {
    for (cost, status, count) in [(10, 200, 100), (120, 200, 170), (951, 429, 100)] {
        let store = Flaky { counts: begun_month().await, ..Flaky::new(false) };
        let state = store.state.clone();
        state.store(Flaky::DOWN, Relaxed);
        let handler = async move |budget: Taken| {
            state.store(Flaky::UP, Relaxed);
            budget.spend(cost).await.map_err(StatusCode::from).into_response()
        };
        let layer = RateLimitLayer::limits(by_customer(store.clone()).meter(|_| PIECE));
        let response = get_as_ann(&Gateway::serve(Router::new().route("/", get(handler)).layer(layer)), "/").await;
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{response}");
        assert_count(&store.counts, "ann", count).await;
    }
}

/// Returns a month of 1,000 of which Ann has 900 left.
async fn begun_month() -> Configured {
    let month = scope(yearly(1_000));
    assert!(month.check_n("ann", 100).await.unwrap().allowed);
    month
}

#[tokio::test(start_paused = true)]
async fn refusal_of_a_handler_equals_that_of_the_layer() {
    for is_custom in [false, true] {
        let mut responses = Vec::new();
        for first_cost in [950, PIECE] {
            let month = begun_month().await;
            let mut layer = RateLimitLayer::limits(by_customer(month.clone()).meter(move |_| first_cost));
            if is_custom {
                layer = layer.max_retry_after(60 * SECOND).refuse_with(|head, refusal| {
                    let text = format!("{} {:?} {:?}", head.uri(), head.headers()["customer"], refusal.reason());
                    refusal.response(head).map(|_| text.into())
                });
            }
            responses.push(get_as_ann(&Gateway::serve(routes().layer(layer)), "/spends/950").await);
            assert_eq!(used(&month), 100);
        }
        let by_handler = &responses[1];
        assert_eq!(undated(by_handler), undated(&responses[0]));
        assert!(by_handler.starts_with("HTTP/1.1 429") && by_handler.contains(";r=900;"), "{by_handler}");
        assert_eq!(field(by_handler, "retry-after").unwrap() == "60", is_custom);
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_bare_status_of_the_last_spend_is_replaced() {
    let gateway = Gateway::serve(routes().layer(metering(begun_month().await)));
    for (path, status, has_retry_after, body) in [
        ("/in_own_words/950", 429, true, "buy more"),
        ("/ignores/950", 200, false, ""),
        ("/takes_less/950", 429, false, ""),
    ] {
        let response = get_as_ann(&gateway, path).await;
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{response}");
        assert_eq!(field(&response, "retry-after").is_some(), has_retry_after, "{response}");
        assert_eq!(response.matches("ratelimit: ").count(), 1, "{response}");
        assert_eq!(response.split_once("\r\n\r\n").unwrap().1, body);
    }
}

#[tokio::test(start_paused = true)]
async fn refusal_names_its_limit_in_one_layer_or_two_and_costs_nothing() {
    for (is_stacked, spent_is_first) in [(false, false), (false, true), (true, false), (true, true)] {
        let ample = Configured::from(super::spending::limiter().scope("ample", QUOTA));
        let spent = begun_month().await;
        let order = if spent_is_first { [&spent, &ample] } else { [&ample, &spent] };
        let [first, second] = order.map(|month| by_customer(month.clone()).meter(|_| PIECE));
        let app = match is_stacked {
            true => routes().layer((RateLimitLayer::limits(first), RateLimitLayer::limits(second))),
            false => routes().layer(RateLimitLayer::limits(first.and(second))),
        };
        let response = get_as_ann(&Gateway::serve(app), "/spends/950").await;
        assert!(response.contains(r#""violated-policies":["month"]"#), "{response}");
        assert!(field(&response, "retry-after").is_some() && response.contains(r#""month";r=900;"#), "{response}");
        assert_eq!([used(&spent), used(&ample)], [100, 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn refusal_of_a_handler_reaches_by_response() {
    let (month, requests) = (begun_month().await, Flaky::new(false));
    let limits = by_customer(DynRateLimiter::new(month)).meter(|_| PIECE);
    let limits = RateLimitLayer::limits(limits.and(by_customer(DynRateLimiter::new(requests.clone()))));
    let gateway =
        Gateway::serve(routes().layer(limits.by_response(ByResponse::refund_if(|head| head.status() == 429))));
    for (path, count) in [("/spends/950", 0), ("/spends/10", 1)] {
        get_as_ann(&gateway, path).await;
        assert_count(&requests.counts, "ann", count).await;
    }
}

#[tokio::test(start_paused = true)]
async fn pieces_leave_the_permits_that_a_limit_keeps() {
    let month = scope(yearly(1_000));
    let layer = RateLimitLayer::limits(by_customer(month.clone()).meter(|_| PIECE).keep(|_| 400));
    let gateway = Gateway::serve(routes().layer(layer));
    for (path, count) in [("/spends/601", 0), ("/spends/600", 600)] {
        get_as_ann(&gateway, path).await;
        assert_eq!(used(&month), count);
    }
}

#[tokio::test(start_paused = true)]
async fn pieces_follow_the_layers_choice_to_fail_open_or_closed() {
    for (fails_closed, on_error, status) in [(false, OnError::Refuse, 503), (true, OnError::Pass, 200)] {
        let store = Flaky::new(fails_closed);
        let state = store.state.clone();
        let handler = async move |budget: Taken| {
            state.store(Flaky::DOWN, Relaxed);
            budget.spend(120).await.map_err(StatusCode::from).into_response()
        };
        let layer = RateLimitLayer::limits(by_customer(store).meter(|_| PIECE)).on_error(on_error);
        let response = get_as_ann(&Gateway::serve(Router::new().route("/", get(handler)).layer(layer)), "/").await;
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{response}");
        assert_eq!(response.contains("The rate limiter is unavailable."), status == 503);
    }
}
