//! Tests lockouts in layers that charge up front and refund later.

use std::time::Duration;

use peerlimit::{
    DynRateLimiter, Limiter, ManualClock, Quota, Reason, Rules, Scope,
    http::{ByResponse, Limit, Limits, RateLimitLayer, key},
    stores::failover::Failover,
};
use peerlimit_testkit::http::{Store, behind, request, send};
use tower::Service as _;

/// Returns the scope of the guide's recipe, and a generous one of the same limiter.
fn scopes() -> (Scope, Scope) {
    let limiter = Limiter::local_with_clock(Quota::per_day(1_000), ManualClock::new());
    let logins = limiter.scope("logins", Quota::every(Duration::from_secs(3 * 60)).burst(5));
    logins.set_rules(Rules::new().lockout(Duration::from_secs(15 * 60))).unwrap();
    (logins, limiter.default_scope().clone())
}

fn refund_successes<R: Limits>(limits: R) -> RateLimitLayer<R> {
    RateLimitLayer::limits(limits).by_response(ByResponse::refund_if(|head| head.status().is_success()))
}

async fn assert_only_failures_ban<R: Limits>(logins: &Scope, limits: R) {
    let (mut service, _) = behind(&refund_successes(limits));
    // A request is in progress from the call until its future is polled.
    let mut at_once = async |statuses: [&str; 6]| {
        let mut answers = Vec::new();
        for response in statuses.map(|status| service.call(request(&[("x-status", status)]))) {
            answers.push(response.await.unwrap().status().as_u16());
        }
        answers
    };
    assert_eq!(at_once(["200"; 6]).await, [200, 200, 200, 200, 200, 429]);
    assert_eq!((logins.peek("").reason(), logins.peek("").remaining), (None, 5));
    assert_eq!(at_once(["401", "401", "401", "401", "200", "200"]).await, [401, 401, 401, 401, 200, 429]);
    assert_eq!((logins.peek("").reason(), logins.peek("").remaining), (None, 1));
    assert_eq!(at_once(["401"; 6]).await, [401, 429, 429, 429, 429, 429]);
    let answer = send(&service, request(&[])).await;
    assert_eq!((answer.status, answer.field("retry-after")), (429, "900"));
    assert_eq!(logins.peek("").reason(), Some(Reason::Banned));
}

#[tokio::test]
async fn logins_in_progress_start_no_ban_and_failed_ones_do() {
    let (logins, _) = scopes();
    assert_only_failures_ban(&logins, Limit::new(logins.clone(), key::same())).await;
    let (logins, _) = scopes();
    assert_only_failures_ban(&logins, Limit::new(DynRateLimiter::new(logins.exact()), key::same())).await;
    let (logins, all) = scopes();
    assert_only_failures_ban(&logins, Limit::new(all, key::same()).and(Limit::new(logins.clone(), key::same()))).await;
}

#[tokio::test]
async fn five_of_many_parallel_guesses_pass_with_each_kind_of_quota() {
    for quota in ["5 per 15m", "5 per fixed 15m", "5 per sliding 15m"] {
        let (logins, _) = scopes();
        logins.set_quota(quota.parse().unwrap());
        let (mut service, handler) = behind(&refund_successes(Limit::new(logins.clone(), key::same())));
        for _ in 0..10 {
            assert_eq!(send(&service, request(&[])).await.status, 200, "{quota}");
        }
        let guesses: Vec<_> = (0..200).map(|_| service.call(request(&[("x-status", "401")]))).collect();
        for guess in guesses {
            guess.await.unwrap();
        }
        assert_eq!(handler.calls(), 10 + 5, "{quota}");
        assert_eq!(send(&service, request(&[])).await.status, 429, "{quota}");
        assert_eq!(logins.peek("").reason(), Some(Reason::Banned), "{quota}");
    }
}

#[tokio::test]
async fn abandoned_requests_count_towards_a_lockout() {
    for reserves in [false, true] {
        let (logins, _) = scopes();
        let limit = Limit::new(logins.clone(), key::same());
        let (service, _) = behind(&refund_successes(if reserves { limit.reserve(|_| 1) } else { limit }));
        for _ in 0..5 {
            drop(service.clone().call(request(&[])));
        }
        assert_eq!(send(&service, request(&[])).await.field("retry-after"), "900", "reserves: {reserves}");
    }
}

#[tokio::test]
async fn reservation_of_a_handler_starts_no_ban() {
    let (logins, _) = scopes();
    let handler = tower::service_fn(async |request: http::Request<_>| {
        request.extensions().get::<peerlimit::Reservation>().unwrap().settle(0).await;
        Ok::<_, std::convert::Infallible>(http::Response::new(String::new()))
    });
    let layer = RateLimitLayer::limits(Limit::new(logins.clone(), key::same()).reserve(|_| 5));
    let mut service = tower::Layer::layer(&layer, handler);
    let [first, second] = [(); 2].map(|()| service.call(request(&[])));
    assert_eq!([second.await.unwrap().status(), first.await.unwrap().status()], [429, 200]);
    assert_eq!((logins.peek("").reason(), logins.peek("").remaining), (None, 5));
}

#[tokio::test]
async fn requests_under_count_failures_are_counted_once() {
    for (has_lockout, is_exact) in [(false, false), (false, true), (true, false), (true, true)] {
        let (logins, _) = scopes();
        if !has_lockout {
            logins.set_rules(Rules::new()).unwrap();
        }
        let limiter = if is_exact { DynRateLimiter::new(logins.exact()) } else { DynRateLimiter::new(logins.clone()) };
        let (service, _) = behind(&RateLimitLayer::new(limiter, key::same()).by_response(ByResponse::count_failures()));
        for status in ["200"].into_iter().chain(["401"; 8]) {
            send(&service, request(&[("x-status", status)])).await;
        }
        let stats = logins.stats();
        assert_eq!((stats.allowed, stats.refused), (6, 3), "lockout: {has_lockout}, exact: {is_exact}");
    }
}

#[tokio::test(start_paused = true)]
async fn failover_counts_requests_under_count_failures() {
    let local = || Limiter::local_with_clock(Quota::per_day(5), ManualClock::new());
    let stats = |limiter: &Limiter| (limiter.default_scope().stats().allowed, limiter.default_scope().stats().refused);
    let fail_nine_times = async |limiter: DynRateLimiter| {
        let (service, _) = behind(&RateLimitLayer::new(limiter, key::same()).by_response(ByResponse::count_failures()));
        for _ in 0..9 {
            send(&service, request(&[("x-status", "401")])).await;
        }
    };
    let healthy = Failover::new(local(), local());
    fail_nine_times(DynRateLimiter::new(healthy.clone())).await;
    assert_eq!([stats(healthy.primary()), stats(healthy.fallback())], [(5, 4), (5, 0)]);

    let failing = Failover::new(Store::new(local()), local());
    failing.primary().fail(true);
    fail_nine_times(DynRateLimiter::new(failing.clone())).await;
    assert_eq!(stats(failing.fallback()), (5, 4));
}

#[tokio::test]
async fn rules_without_bans_end_all_bans_until_the_old_rules_return() {
    const DAY: Duration = Duration::from_secs(86_400);
    let clock = ManualClock::new();
    let logins = Limiter::local_with_clock(Quota::per_day(1), clock.clone()).scope("logins", Quota::per_hour(1));
    let (service, _) = behind(&RateLimitLayer::new(logins.clone(), key::same()));
    let status_under = async |rules: Rules| {
        logins.set_rules(rules).unwrap();
        send(&service, request(&[])).await.status
    };
    let lockout = || Rules::new().lockout(DAY);
    assert_eq!([status_under(lockout()).await, status_under(lockout()).await], [200, 429]);
    clock.advance(DAY / 4);
    assert_eq!([status_under(lockout()).await, status_under(Rules::new()).await], [429, 200]);
    clock.advance(DAY / 4);
    assert_eq!(status_under(lockout()).await, 429);
    clock.advance(DAY / 2);
    assert_eq!(status_under(lockout()).await, 200);
}
