//! Tests the guide's remedies for an overcharge, each with a customer and with an abuser.

use std::{future::pending, time::Duration};

use axum::{
    Extension, Router,
    extract::Request,
    http::StatusCode,
    middleware::{Next, from_fn},
    response::Response,
    routing::get,
};
use peerlimit::{
    Limiter, ManualClock, Quota, Reason, Rules, Scope,
    http::{ByResponse, RateLimitLayer, key},
};
use tower::ServiceExt as _;

fn scope(permits: u64) -> Scope {
    Limiter::local_with_clock(Quota::per_day(permits), ManualClock::new()).default_scope().clone()
}

/// Sends requests one after the other. Returns each run of equal statuses, with its length.
async fn statuses(app: &Router, path: &str, requests: usize) -> Vec<(u16, usize)> {
    let mut all = Vec::new();
    for _ in 0..requests {
        let request = Request::get(path).body(String::new()).unwrap();
        all.push(app.clone().oneshot(request).await.unwrap().status().as_u16());
    }
    all.chunk_by(u16::eq).map(|run| (run[0], run.len())).collect()
}

async fn time_out(request: Request, next: Next) -> Result<Response, StatusCode> {
    tokio::time::timeout(Duration::from_secs(4), next.run(request)).await.map_err(|_| StatusCode::GATEWAY_TIMEOUT)
}

fn with_refunds(app: Router, paid: &Scope) -> Router {
    let unserved = ByResponse::refund_if(|head| head.status() == 429 || head.status().is_server_error());
    app.layer(RateLimitLayer::new(paid.clone(), key::same()).by_response(unserved))
}

fn without_refunds(app: Router, scope: &Scope) -> Router {
    app.layer(RateLimitLayer::new(scope.clone(), key::same()))
}

fn exports(limit: &Scope) -> Router {
    Router::new().route("/export", get(async || ()).layer(RateLimitLayer::new(limit.clone(), key::same())))
}

fn hanging() -> Router {
    Router::new().route("/", get(pending::<()>))
}

#[tokio::test]
async fn refusal_by_a_route_spends_the_quota_of_the_router_unless_it_is_refunded() {
    let paid = scope(10);
    assert_eq!(statuses(&without_refunds(exports(&scope(2)), &paid), "/export", 8).await, [(200, 2), (429, 6)]);
    assert_eq!(paid.usage("").used, 8);
    let paid = scope(10);
    assert_eq!(statuses(&with_refunds(exports(&scope(2)), &paid), "/export", 8).await, [(200, 2), (429, 6)]);
    assert_eq!(paid.usage("").used, 2);
}

#[tokio::test]
async fn only_a_limit_without_refunds_bounds_refused_requests() {
    let route = scope(2);
    let app = with_refunds(exports(&route), &scope(10));
    assert_eq!(statuses(&without_refunds(app.clone(), &scope(20)), "/export", 100).await, [(200, 2), (429, 98)]);
    assert_eq!(route.stats().refused, 18);
    assert_eq!(statuses(&app, "/export", 100).await, [(429, 100)]);
    assert_eq!(route.stats().refused, 18 + 100);
}

#[tokio::test]
async fn refund_of_refusals_does_not_raise_the_quota() {
    assert_eq!(statuses(&with_refunds(exports(&scope(50)), &scope(10)), "/export", 100).await, [(200, 10), (429, 90)]);
}

#[tokio::test]
async fn second_by_response_replaces_the_first() {
    let paid = scope(10);
    let layer = RateLimitLayer::new(paid.clone(), key::same())
        .by_response(ByResponse::refund_if(|head| head.status() == 429))
        .by_response(ByResponse::refund_server_errors());
    assert_eq!(statuses(&exports(&scope(2)).layer(layer), "/export", 8).await, [(200, 2), (429, 6)]);
    assert_eq!(paid.usage("").used, 8);
}

#[tokio::test(start_paused = true)]
async fn timeout_is_refunded_only_inside_the_layer() {
    let paid = scope(10);
    assert_eq!(statuses(&with_refunds(hanging().layer(from_fn(time_out)), &paid), "/", 5).await, [(504, 5)]);
    assert_eq!(paid.usage("").used, 0);
    assert_eq!(statuses(&with_refunds(hanging(), &paid).layer(from_fn(time_out)), "/", 5).await, [(504, 5)]);
    assert_eq!(paid.usage("").used, 5);
}

#[tokio::test(start_paused = true)]
async fn only_a_limit_without_refunds_bounds_provoked_timeouts() {
    let app = with_refunds(hanging().layer(from_fn(time_out)), &scope(10));
    assert_eq!(statuses(&app, "/", 100).await, [(504, 100)]);
    assert_eq!(statuses(&without_refunds(app, &scope(20)), "/", 100).await, [(504, 20), (429, 80)]);
}

#[derive(Clone)]
struct FreeAttempt;

/// Returns a router with a path for each outcome of a login, and the scope that allows five failures.
fn logins() -> (Router, Scope) {
    let logins = scope(5);
    logins.set_rules(Rules::new().lockout(Duration::from_secs(900))).unwrap();
    let marked = ByResponse::refund_if(|head| head.extensions().get::<FreeAttempt>().is_some());
    let app = Router::new()
        .route("/right", get(async || Extension(FreeAttempt)))
        .route("/wrong", get(async || StatusCode::UNAUTHORIZED))
        .route("/no-database", get(async || (StatusCode::SERVICE_UNAVAILABLE, Extension(FreeAttempt))))
        .route("/unmarked-error", get(async || StatusCode::SERVICE_UNAVAILABLE))
        .route("/hanging", get(pending::<()>))
        .layer(from_fn(time_out))
        .layer(RateLimitLayer::new(logins.clone(), key::same()).by_response(marked));
    (app, logins)
}

#[tokio::test(start_paused = true)]
async fn outage_of_the_database_locks_a_user_out_unless_the_handler_marks_it() {
    for (outage, afterwards) in [("/no-database", 200), ("/unmarked-error", 429)] {
        let (app, _) = logins();
        assert_eq!(statuses(&app, outage, 5).await, [(503, 5)]);
        assert_eq!(statuses(&app, "/right", 1).await, [(afterwards, 1)]);
    }
}

#[tokio::test(start_paused = true)]
async fn abuser_gets_five_comparisons_among_any_number_of_free_attempts() {
    for (guess, status) in [("/wrong", 401), ("/unmarked-error", 503), ("/hanging", 504)] {
        let (app, logins) = logins();
        for _ in 0..5 {
            assert_eq!(statuses(&app, "/no-database", 20).await, [(503, 20)]);
            assert_eq!(statuses(&app, guess, 1).await, [(status, 1)]);
        }
        assert_eq!(statuses(&app, guess, 20).await, [(429, 20)]);
        assert_eq!(logins.peek("").reason(), Some(Reason::Banned));
    }
    let bounded = without_refunds(logins().0, &scope(20));
    assert_eq!(statuses(&bounded, "/no-database", 100).await, [(503, 20), (429, 80)]);
}
