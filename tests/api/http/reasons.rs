//! Tests responses that depend on the reason of a refusal.

use http::{HeaderName, StatusCode};
use peerlimit::{
    Limiter, Quota, Reason,
    http::{Limit, RateLimitLayer, key},
};
use peerlimit_testkit::http::{behind, request, send};

#[tokio::test]
async fn service_can_answer_each_reason_differently() {
    let limiter = Limiter::local(Quota::per_day(10));
    let users = limiter.scope("users", Quota::per_day(100));
    users.block("abuser");
    let by_user = || key::header(HeaderName::from_static("x-user"));
    let bytes = Limit::new(limiter.default_scope().clone(), by_user())
        .cost(|head| head.headers()["x-size"].to_str().unwrap().parse().unwrap());
    let layer = RateLimitLayer::limits(Limit::new(users, by_user()).and(bytes));
    let (service, _) = behind(&layer.refuse_with(|head, refusal| match refusal.reason() {
        Some(Reason::Blocked) => refusal.response_as(head, StatusCode::FORBIDDEN),
        Some(Reason::CostAboveBurst) => refusal.response_as(head, StatusCode::PAYLOAD_TOO_LARGE),
        _ => refusal.response(head),
    }));
    assert_eq!(send(&service, request(&[("x-user", "ann"), ("x-size", "10")])).await.status, 200);
    for (user, size, status, code) in [
        ("ann", "1", 429, "8"),
        ("bob", "11", 413, "8"),
        ("abuser", "1", 403, "7"),
        ("abuser", "11", 403, "7"),
        ("", "1", 400, "3"),
    ] {
        let answer = send(&service, request(&[("x-user", user), ("x-size", size)])).await;
        assert_eq!((answer.status, answer.headers.contains_key("retry-after")), (status, status == 429), "{user}");
        assert!(answer.body.contains(&format!("\"status\":{status},")), "{}", answer.body);
        let call = request(&[("x-user", user), ("x-size", size), ("content-type", "application/grpc")]);
        let answer = send(&service, call).await;
        assert_eq!((answer.status, answer.field("grpc-status")), (200, code), "{user}");
    }
}
