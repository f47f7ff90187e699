//! Which of several limits the fields `X-RateLimit-*` describe.

use peerlimit::{
    Configured, DynRateLimiter, Limiter, ManualClock, Quota, Scope,
    http::{HeaderStyle, Limit, RateLimitLayer, key},
};
use peerlimit_testkit::http::{Answer, behind, request, send, send_under_both};

fn scopes(quotas: [&str; 2]) -> [Scope; 2] {
    let limiter = Limiter::local_with_clock(Quota::per_second(1), ManualClock::new());
    quotas.map(|quota| limiter.scope(quota, quota.parse().unwrap()))
}

fn limit_and_remaining(answer: &Answer) -> [u64; 2] {
    ["x-ratelimit-limit", "x-ratelimit-remaining"].map(|name| answer.field(name).parse().unwrap())
}

#[tokio::test]
async fn enforced_limit_is_described_beside_a_soft_one() {
    let limits = scopes(["8/d", "10/d"]);
    limits[0].set_shadow(true);
    let exact = limits.each_ref().map(|scope| Configured::from(scope.exact()));
    let erased = limits.clone().map(DynRateLimiter::new);
    for remaining in (0..10).rev() {
        for answer in [
            send_under_both(&limits, ["ann"; 2]).await,
            send_under_both(&exact, ["bob"; 2]).await,
            send_under_both(&erased, ["eve"; 2]).await,
        ] {
            assert_eq!(limit_and_remaining(&answer), [10, remaining]);
            assert_eq!(answer.list("ratelimit-policy"), r#""8/d";q=8;w=86400, "10/d";q=10;w=86400"#);
        }
    }
}

#[tokio::test]
async fn exempt_limit_is_described_last() {
    let limits = scopes(["60/m", "1000/d"]);
    limits[0].exempt("ann");
    assert_eq!(limit_and_remaining(&send_under_both(&limits, ["ann"; 2]).await), [1_000, 999]);
    limits[1].set_shadow(true);
    assert_eq!(limit_and_remaining(&send_under_both(&limits, ["ann"; 2]).await), [1_000, 998]);
    limits[1].exempt("ann");
    assert_eq!(limit_and_remaining(&send_under_both(&limits, ["ann"; 2]).await), [60, 60]);
}

#[tokio::test]
async fn of_two_refusals_the_one_in_retry_after_is_described() {
    let [minute, month] = scopes(["2 per calendar minute", "3 per calendar month"])
        .map(|scope| Limit::new(scope, key::same()).cost(|_| 2));
    let (service, _) = behind(&RateLimitLayer::limits(minute.and(month)).headers([HeaderStyle::XRateLimit]));
    assert_eq!(limit_and_remaining(&send(&service, request(&[])).await), [2, 0]);
    let refusal = send(&service, request(&[])).await;
    assert_eq!(limit_and_remaining(&refusal), [3, 1]);
    assert_eq!(refusal.field("x-ratelimit-reset"), refusal.field("retry-after"));
}
