//! Tests what the rate limiting layer logs about mistakes in a service.

use axum::{
    Extension, Router,
    routing::{MethodRouter, get},
};
use http::StatusCode;
use peerlimit::{
    Limiter, Quota, Reservation,
    http::{Limit, RateLimitLayer, key},
};
use peerlimit_testkit::{
    http::{behind, request, send},
    process::in_own_process_on,
};
use tokio::runtime;

use crate::logs::capture_log;

#[test]
fn errors_of_from_extension_are_logged_in_a_few_short_lines() {
    in_own_process_on(runtime::Builder::new_current_thread(), async {
        let log = capture_log();
        let limit = Limit::from_extension(|plan: &String| Err::<(Limiter, &str), _>(plan.as_str().into()));
        let (service, _) = behind(&RateLimitLayer::limits(limit));
        assert_eq!(send(&service, request(&[])).await.status, 401);
        assert_eq!(log.text(), "");
        for _ in 0..200 {
            let mut request = request(&[]);
            request.extensions_mut().insert("gold\n".repeat(1_000));
            assert_eq!(send(&service, request).await.status, 500);
        }
        let text = log.text();
        assert_eq!(text.lines().count(), 3, "{text}");
        assert!(text.lines().all(|line| line.contains("ERROR") && line.contains("gold") && line.len() < 600), "{text}");
    });
}

#[test]
fn first_free_success_causes_a_warning() {
    type Taken = Extension<Reservation>;
    in_own_process_on(runtime::Builder::new_current_thread(), async {
        let log = capture_log();
        let tokens = Limiter::local(Quota::per_day(1)).scope("tokens", Quota::per_day(1_000));
        let warnings_after = async |cost, route: MethodRouter| {
            let limit = Limit::new(tokens.clone(), key::same()).reserve(|_| 5);
            let layer = RateLimitLayer::limits(limit).cost_if_untaken(cost);
            let router = Router::new().route("/", route).layer(layer.clone());
            for router in [router.clone(), router.layer(layer)] {
                assert_ne!(send(&router, request(&[])).await.status, 429);
            }
            log.text().matches("WARN").count()
        };
        assert_eq!(warnings_after(0, get(async |taken: Taken| taken.settle(0).await)).await, 0);
        assert_eq!(warnings_after(0, get(async |taken: Taken| taken.set_cost_if_dropped(1))).await, 0);
        assert_eq!(warnings_after(0, get(async |kept: Taken| (kept, "a stream"))).await, 0);
        assert_eq!(warnings_after(0, get(async || StatusCode::BAD_REQUEST)).await, 0);
        assert_eq!(warnings_after(0, get(async || [("grpc-status", "3")])).await, 0);
        assert_eq!(warnings_after(1, get(async || "not free")).await, 0);
        assert_eq!(warnings_after(0, get(async |_: Taken| "free")).await, 1);
        assert!(log.text().contains(r#"makes such requests free limit="tokens""#), "{}", log.text());
    });
}
