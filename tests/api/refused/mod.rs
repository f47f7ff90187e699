//! What an operator and a client learn about a refusal.

use http_body_util::BodyExt as _;
use peerlimit::{
    Limiter, ManualClock, Quota, Rules,
    http::{RateLimitLayer, key},
};
use peerlimit_testkit::streams::yearly;
use tower::ServiceExt as _;

include!("printed.rs");

const BAN: Duration = Duration::from_mins(10);

async fn text(app: &Router, path: &str) -> String {
    let response = app.clone().oneshot(http::Request::get(path).body(String::new()).unwrap()).await.unwrap();
    String::from_utf8(response.into_body().collect().await.unwrap().to_bytes().into()).unwrap()
}

#[tokio::test]
async fn admin_route_of_the_guide_names_each_cause_and_its_remedy_lifts_it() {
    let limiter = Limiter::local_with_clock(Quota::REFUSE_ALL, ManualClock::new());
    let [minute, month, exports] = ["minute", "month", "exports"].map(|name| limiter.scope(name, yearly(1_000)));
    let slots = limiter.in_flight("answers", 1);
    let limits = [&minute, &month, &exports].map(|scope| Configured::from(scope.clone()));
    let handles = limits.clone();
    let app = admin(move |_| handles.to_vec(), slots.clone());
    minute.set_rules(Rules::new().longest_ban(BAN)).unwrap();
    minute.ban("7", BAN).unwrap();
    month.charge("7", 1_000);
    exports.block("7");
    let running = slots.acquire("7").await.unwrap();

    let page = include_str!("../../../src/guide/troubleshooting.md");
    let answer = text(&app, "/why/7").await;
    assert!(page.contains(include_str!("printed.rs")) && page.contains(&format!("```text\n{answer}```")), "{answer}");

    limits[0].unban("7").await.unwrap();
    limits[1].reset("7").await.unwrap();
    exports.release("7");
    drop(running);
    let free = "minute: 0 of 1000\nmonth: 0 of 1000\nexports: 0 of 1000\nanswers: a slot is free\n";
    assert_eq!(text(&app, "/why/7").await, free);
}

#[tokio::test]
async fn banned_or_blocked_client_is_not_told_of_a_quota() {
    let api = Limiter::local_with_clock(yearly(5), ManualClock::new()).default_scope().clone();
    let app = Router::new().route("/", get(async || "")).layer(RateLimitLayer::new(api.clone(), key::same()));
    let problem = |detail| {
        format!(
            r#"{{"type":"about:blank","title":"Too Many Requests","status":429,"detail":"{detail}","violated-policies":["default"]}}"#
        )
    };
    api.set_rules(Rules::new().longest_ban(BAN)).unwrap();
    api.ban("", BAN).unwrap();
    assert_eq!(text(&app, "/").await, problem("This client is banned. Try again in 600 s."));
    api.block("");
    assert_eq!(text(&app, "/").await, problem("This client is blocked."));
}

#[tokio::test]
async fn login_has_one_count_in_all_spellings_of_its_scheme() {
    for name in [http::header::AUTHORIZATION, http::header::PROXY_AUTHORIZATION] {
        let limiter = Limiter::local(yearly(2));
        let app = Router::new().route("/", get(async || ""));
        let app = app.layer(RateLimitLayer::new(limiter.clone(), key::header(name.clone())));
        let mut statuses = Vec::new();
        for value in ["basic YW5u", "BASIC  YW5u", "bAsIc\tYW5u", "Basic YW5u", "Basic yw5u", "YW5u"] {
            let request = http::Request::get("/").header(&name, value).body(String::new()).unwrap();
            statuses.push(app.clone().oneshot(request).await.unwrap().status().as_u16());
        }
        assert_eq!(statuses, [200, 200, 429, 429, 200, 200]);
        assert_eq!([limiter.usage("Basic YW5u").used, limiter.usage("YW5u").used], [2, 1]);
    }
}
