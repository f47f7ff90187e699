//! Tests which requests pass, and how the layer responds to those that it refuses.

use std::{sync::atomic::Ordering, time::Duration};

use bytes::Bytes;
use http::{HeaderName, Response, StatusCode, Version};
use peerlimit::{
    Limiter, ManualClock, Quota,
    http::{Limit, MissingKey, OnError, RateLimitLayer, Refusal, key},
};
use peerlimit_testkit::http::{Store, behind, request, send};

fn two_an_hour() -> Limiter {
    Limiter::local(Quota::per_hour(2))
}

fn by_user() -> impl key::KeyExtractor {
    key::header(HeaderName::from_static("x-user"))
}

#[tokio::test]
async fn each_key_has_its_own_limit() {
    let (service, handler) = behind(&RateLimitLayer::new(two_an_hour(), by_user()));
    for (user, status) in [("a", 200), ("a", 200), ("a", 429), ("b", 200), ("a", 429)] {
        assert_eq!(send(&service, request(&[("x-user", user)])).await.status, status, "{user}");
    }
    assert_eq!(handler.calls.load(Ordering::Relaxed), 3);
}

#[tokio::test]
async fn retry_after_is_never_too_short() {
    for quota in [Quota::per_second(3), Quota::per_minute(7), Quota::every(Duration::from_millis(1_001)).burst(2)] {
        let clock = ManualClock::new();
        let limiter = Limiter::local_with_clock(quota, clock.clone());
        let (service, _) = behind(&RateLimitLayer::new(limiter, key::same()));
        for _ in 0..20 {
            let answer = send(&service, request(&[])).await;
            if answer.status == 429 {
                let wait: u64 = answer.field("retry-after").parse().expect("whole seconds");
                clock.advance(Duration::from_secs(wait));
                let again = send(&service, request(&[])).await;
                assert_eq!(again.status, 200, "after {wait} s at {quota:?}");
            }
        }
    }
}

#[tokio::test]
async fn refusal_has_problem_details_and_header_fields() {
    let limiter = Limiter::local_with_clock(Quota::per_second(1000), ManualClock::new());
    let users = limiter.scope("users", Quota::per_minute(1));
    let (service, _) = behind(&RateLimitLayer::new(users, key::same()));
    assert_eq!(send(&service, request(&[])).await.status, 200);
    let refused = send(&service, request(&[])).await;
    assert_eq!((refused.status, refused.field("content-type")), (429, "application/problem+json"));
    assert_eq!(refused.field("ratelimit"), r#""users";r=0;t=60"#);
    assert_eq!(refused.field("retry-after"), "60");
    let problem: serde_json::Value = serde_json::from_str(&refused.body).expect("JSON");
    assert_eq!(problem["violated-policies"], serde_json::json!(["users"]));
}

#[tokio::test]
async fn layer_adds_header_fields_to_custom_refusals() {
    let limiter = Limiter::local_with_clock(Quota::every(Duration::from_secs(60)), ManualClock::new());
    let layer = RateLimitLayer::new(limiter, key::same());
    let layer = layer.refuse_with(|head, refusal| match refusal {
        Refusal::Limited { decision, .. } => {
            let wait = decision.retry_after.map(|wait| wait.as_secs() > 50);
            let mut response = Response::new(Bytes::from(format!("{} {wait:?}", head.uri().path())));
            *response.status_mut() = StatusCode::IM_A_TEAPOT;
            response
        }
        _ => refusal.response(head),
    });
    let (service, _) = behind(&layer);
    assert_eq!(send(&service, request(&[])).await.status, 200);
    let refused = send(&service, request(&[])).await;
    assert_eq!((refused.status, refused.body.as_str()), (418, "/ Some(true)"));
    assert!(refused.headers.contains_key("retry-after") && refused.headers.contains_key("ratelimit"));
}

#[tokio::test]
async fn refusals_must_not_be_cached() {
    let store = Store::new(Limiter::local(Quota::per_day(1)));
    let (service, _) = behind(&RateLimitLayer::new(store.clone(), by_user()).on_error(OnError::Refuse));
    let ask = async |fields: &[(&str, &str)]| {
        let answer = send(&service, request(fields)).await;
        (answer.status, answer.list("cache-control"))
    };
    let ann = ("x-user", "ann");
    assert_eq!(ask(&[ann]).await, (200, String::new()));
    assert_eq!(ask(&[ann]).await, (429, "no-store".into()));
    assert_eq!(ask(&[]).await, (400, "no-store".into()));
    let grpc = [ann, ("content-type", "application/grpc")];
    assert_eq!(ask(&grpc).await, (200, "no-store".into()), "a cache would store the answer to this GET");
    let mut call = request(&grpc);
    *call.method_mut() = http::Method::POST;
    assert_eq!(send(&service, call).await.list("cache-control"), "");
    store.fail(true);
    assert_eq!(ask(&[ann]).await, (503, "no-store".into()));
}

#[tokio::test]
async fn only_the_refusal_of_a_body_ends_an_http1_connection() {
    let (service, _) = behind(&RateLimitLayer::new(Limiter::local(Quota::per_day(1)), key::same()));
    let (sized, chunked) = (("content-length", "900000"), ("transfer-encoding", "chunked"));
    for (version, field, expected) in [
        (Version::HTTP_11, sized, (200, "")),
        (Version::HTTP_11, sized, (429, "close")),
        (Version::HTTP_10, sized, (429, "close")),
        (Version::HTTP_11, chunked, (429, "close")),
        (Version::HTTP_11, ("content-length", "0"), (429, "")),
        (Version::HTTP_11, ("accept", "*/*"), (429, "")),
        (Version::HTTP_2, sized, (429, "")),
    ] {
        let mut request = request(&[field]);
        *request.version_mut() = version;
        let answer = send(&service, request).await;
        assert_eq!((answer.status, &*answer.list("connection")), expected, "{version:?} {field:?}");
    }
}

#[tokio::test]
async fn fields_of_a_custom_refusal_win() {
    let layer = RateLimitLayer::new(two_an_hour(), by_user()).refuse_with(|_, _| {
        let response = Response::builder().header("cache-control", "private").header("connection", "keep-alive");
        response.body(Bytes::new()).unwrap()
    });
    let refused = send(&behind(&layer).0, request(&[("content-length", "2")])).await;
    assert_eq!((refused.field("cache-control"), refused.field("connection")), ("private", "keep-alive"));
}

#[tokio::test]
async fn requests_without_a_key_are_handled_as_configured() {
    let limit = || Limit::new(two_an_hour(), by_user());
    let (refusing, handler) = behind(&RateLimitLayer::limits(limit()));
    assert_eq!(send(&refusing, request(&[])).await.status, 400);
    assert_eq!(handler.calls(), 0);

    let (exempting, _) = behind(&RateLimitLayer::limits(limit().missing_key(MissingKey::Exempt)));
    for _ in 0..5 {
        let answer = send(&exempting, request(&[])).await;
        assert_eq!((answer.status, answer.headers.contains_key("ratelimit")), (200, false));
    }

    let (sharing, _) = behind(&RateLimitLayer::limits(limit().missing_key(MissingKey::Share)));
    for status in [200, 200, 429] {
        assert_eq!(send(&sharing, request(&[])).await.status, status);
    }
    assert_eq!(send(&sharing, request(&[("x-user", "ann")])).await.status, 200);
}

#[tokio::test]
async fn keys_can_be_blocked_if_requests_without_a_key_share_a_bucket() {
    let limiter = two_an_hour();
    let limit = Limit::new(limiter.clone(), by_user()).missing_key(MissingKey::Share);
    let (service, _) = behind(&RateLimitLayer::limits(limit));
    limiter.default_scope().block("abuser");
    assert_eq!(send(&service, request(&[("x-user", "abuser")])).await.status, 429);
    assert_eq!(send(&service, request(&[("x-user", "ann")])).await.status, 200);
    assert_eq!(limiter.peek("ann").remaining, 1);
}

#[tokio::test]
async fn no_real_key_uses_the_bucket_of_requests_without_a_key() {
    let limiter = Limiter::local(Quota::per_hour(1));
    let by_query = key::query("user");
    let (service, _) = behind(&RateLimitLayer::limits(Limit::new(limiter, by_query).missing_key(MissingKey::Share)));
    // The second key is the one that the layer uses for requests without a key. The third is its escaped form.
    for uri in ["/", "/?user=%00missing-key", "/?user=%00missing-key%00"] {
        let mut request = request(&[]);
        *request.uri_mut() = uri.parse().unwrap();
        assert_eq!(send(&service, request).await.status, 200, "{uri}");
    }
}

#[tokio::test]
async fn missing_client_address_is_a_server_error() {
    let (service, handler) = behind(&RateLimitLayer::new(two_an_hour(), key::peer_addr()));
    let answer = send(&service, request(&[("x-forwarded-for", "192.0.2.1")])).await;
    assert_eq!(answer.status, 500);
    assert!(answer.body.contains("cannot tell its clients apart"), "{}", answer.body);
    assert_eq!(handler.calls(), 0);
}

#[tokio::test]
async fn missing_token_gets_a_www_authenticate_header() {
    let (service, _) = behind(&RateLimitLayer::new(two_an_hour(), key::bearer_token()));
    let answer = send(&service, request(&[])).await;
    assert_eq!((answer.status, answer.field("www-authenticate")), (401, "Bearer"));
}

#[tokio::test]
async fn request_that_costs_more_than_the_burst_never_passes() {
    let limit = Limit::new(Limiter::local(Quota::per_hour(10)), key::same());
    let cost = |head: &peerlimit::http::RequestHead<'_>| {
        head.headers().get("x-cost").and_then(|cost| cost.to_str().ok()?.parse().ok()).unwrap_or(1)
    };
    let (service, _) = behind(&RateLimitLayer::limits(limit.cost(cost)));
    for (cost, status) in [("6", 200), ("5", 429), ("4", 200), ("0", 200), ("1", 429)] {
        assert_eq!(send(&service, request(&[("x-cost", cost)])).await.status, status, "{cost}");
    }
    let never = send(&service, request(&[("x-cost", "11")])).await;
    assert_eq!((never.status, never.headers.contains_key("retry-after")), (429, false));
}

#[tokio::test]
async fn resolve_function_chooses_the_limiter_and_the_cost() {
    let limiter = Limiter::local(Quota::per_second(1000));
    let (free, paid) = (limiter.scope("free", Quota::per_hour(1)), limiter.scope("paid", Quota::per_hour(4)));
    let tiers = move |head: &peerlimit::http::RequestHead<'_>| match head.headers().get("x-tier")?.to_str() {
        Ok("paid") => Some((paid.clone(), 2)),
        _ => Some((free.clone(), 1)),
    };
    let (service, _) = behind(&RateLimitLayer::limits(Limit::resolve(tiers, by_user())));
    for (tier, status) in [("free", 200), ("free", 429), ("paid", 200), ("paid", 200), ("paid", 429)] {
        let answer = send(&service, request(&[("x-user", "a"), ("x-tier", tier)])).await;
        assert_eq!(answer.status, status, "{tier}");
        assert!(answer.field("ratelimit").starts_with(&format!("{tier:?};")));
    }
    for _ in 0..5 {
        let exempt = send(&service, request(&[("x-user", "a")])).await;
        assert_eq!((exempt.status, exempt.headers.contains_key("ratelimit")), (200, false));
    }
}

#[tokio::test]
async fn handler_sees_the_decision_of_each_limit() {
    let limiter = Limiter::local(Quota::per_hour(100));
    let soft = limiter.scope("soft", Quota::per_hour(80));
    soft.set_shadow(true);
    let limits = Limit::new(limiter.default_scope().clone(), key::same()).and(Limit::new(soft, key::same()));
    let layer = RateLimitLayer::limits(limits);
    let (service, handler) = behind(&layer);
    send(&service, request(&[])).await;
    assert!(handler.seen.lock().unwrap().is_empty());

    let (service, handler) = behind(&layer.insert_decisions());
    let mut warned = 0;
    for sent in 2..=101 {
        let status = send(&service, request(&[])).await.status;
        assert_eq!(status, if sent > 100 { 429 } else { 200 }, "request {sent}");
        let seen = handler.seen.lock().unwrap();
        assert_eq!(seen.iter().map(|decision| decision.policy).collect::<Vec<_>>(), ["", "soft"]);
        warned += u32::from(status == 200 && seen[1].shadowed);
        assert_eq!(seen[1].shadowed, sent > 80, "request {sent}");
    }
    assert_eq!(warned, 20, "every request over the soft limit should be marked `shadowed`");
}
