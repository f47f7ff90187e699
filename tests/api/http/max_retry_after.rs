//! Tests `RateLimitLayer::max_retry_after`.

use std::time::Duration;

use peerlimit::{
    Limiter, ManualClock, Quota, Rules,
    http::{HeaderStyle, Limit, Limits, RateLimitLayer, key},
};
use peerlimit_testkit::http::{Answer, Store, behind, request, send};

const MAX: Duration = Duration::from_secs(90);
const BAN: Duration = Duration::from_secs(900);

fn spent(quota: &str) -> Limiter {
    let limiter = Limiter::local_with_clock(quota.parse().unwrap(), ManualClock::new());
    assert!(limiter.allow(""));
    limiter
}

async fn refusal(limits: impl Limits, max: Duration, fields: &[(&str, &str)]) -> Answer {
    let styles = [HeaderStyle::Draft10, HeaderStyle::RateLimit, HeaderStyle::XRateLimit];
    let (service, _) = behind(&RateLimitLayer::limits(limits).headers(styles).max_retry_after(max));
    send(&service, request(fields)).await
}

async fn assert_wait(limit: impl Limits + Clone, max: Duration, seconds: u64) {
    let http = refusal(limit.clone(), max, &[]).await;
    assert_eq!([http.field("retry-after"), http.field("ratelimit-reset")], [&seconds.to_string(); 2]);
    assert!(http.field("ratelimit").ends_with(&format!(";t={seconds}")), "{http:?}");
    assert!(http.body.contains(&format!("Try again in {seconds} s.")), "{http:?}");
    let grpc = refusal(limit, max, &[("content-type", "application/grpc")]).await;
    assert_eq!(grpc.field("grpc-retry-pushback-ms"), format!("{seconds}000"));
}

#[tokio::test]
async fn long_wait_is_shortened_in_each_form() {
    for quota in ["1 per fixed 365d", "1/d", "1 per sliding 1h"] {
        assert_wait(Limit::new(spent(quota), key::same()), MAX, 90).await;
        assert_wait(Limit::new(Store::new(spent(quota)), key::same()), MAX, 90).await;
    }
    assert_wait(Limit::new(spent("1/d"), key::same()), Duration::ZERO, 1).await;
}

#[tokio::test]
async fn short_wait_and_full_reset_keep_their_times() {
    assert_wait(Limit::new(spent("1/s"), key::same()), MAX, 1).await;
    assert_eq!(refusal(Limit::new(spent("1/d"), key::same()), MAX, &[]).await.field("x-ratelimit-reset"), "86400");
}

#[tokio::test]
async fn lockout_keeps_its_time_from_the_first_refusal() {
    let limiter = spent("1/s");
    limiter.default_scope().set_rules(Rules::new().lockout(BAN)).unwrap();
    assert_wait(Limit::new(limiter, key::same()), MAX, 900).await;
}

#[tokio::test]
async fn ban_outranks_a_shortened_wait_but_no_permanent_refusal() {
    let limiter = spent("1/d");
    let banned = limiter.scope("banned", Quota::per_second(1));
    banned.set_rules(Rules::new().longest_ban(BAN)).unwrap();
    banned.ban("", BAN).unwrap();
    let [day, banned] = [limiter.default_scope().clone(), banned].map(|scope| Limit::new(scope, key::same()));
    assert_eq!(refusal(day.clone().and(banned.clone()), MAX, &[]).await.field("retry-after"), "900");
    assert_eq!(refusal(day.cost(|_| 2).and(banned), MAX, &[]).await.list("retry-after"), "");
}
