//! Tests the middleware with quotas for calendar windows.

use std::{
    convert::Infallible,
    time::{Duration, UNIX_EPOCH},
};

use http::{HeaderName, Request, Response};
use peerlimit::{
    DynRateLimiter, Limiter, ManualClock, Quota, Reservation, Rules, Window,
    http::{ByResponse, HeaderStyle, Limit, RateLimitLayer, key},
};
use peerlimit_testkit::{
    http::{Body, behind, request, send},
    shop::Mode,
    virtual_net::{TIMEOUT, ready_nodes},
};
use tower::{Layer as _, service_fn};

const HOUR: u64 = 60 * 60;
const DAY: u64 = 24 * HOUR;
/// 1 February 2027, 00:00 UTC, a Monday.
const FEBRUARY: u64 = 1_801_440_000;

fn limiter_at(date: u64, quota: &str) -> (Limiter, ManualClock) {
    let clock = ManualClock::new();
    clock.set_date(UNIX_EPOCH + Duration::from_secs(date));
    (Limiter::local_with_clock(quota.parse().unwrap(), clock.clone()), clock)
}

/// Returns the limiter as an ordinary scope and as an exact one.
fn both_modes(limiter: &Limiter) -> [DynRateLimiter; 2] {
    [DynRateLimiter::new(limiter.clone()), DynRateLimiter::new(limiter.default_scope().exact())]
}

#[tokio::test]
async fn every_style_gives_the_end_of_the_window() {
    use HeaderStyle::{Draft10, Draft12, RateLimit, XRateLimit};
    for (mode, (draft, remaining, reset)) in [(Draft10, 'r', 't'), (Draft12, 'a', 'w')].into_iter().enumerate() {
        let (limiter, clock) = limiter_at(FEBRUARY - HOUR, "2 per calendar month");
        let layer = RateLimitLayer::new(both_modes(&limiter)[mode].clone(), key::same());
        let (service, _) = behind(&layer.headers([draft, RateLimit, XRateLimit]));
        for (pause, status, left, end, days) in [
            (0, 200, 1, HOUR, 31),
            (600_500, 200, 0, 3_000, 31),
            (0, 429, 0, 3_000, 31),
            (2_999_499, 429, 0, 1, 31),
            (1, 200, 1, 28 * DAY, 28),
        ] {
            clock.advance(Duration::from_millis(pause));
            let answer = send(&service, request(&[])).await;
            assert_eq!(answer.status, status);
            assert_eq!(answer.field("ratelimit-policy"), format!("\"default\";q=2;w={}", days * DAY));
            assert_eq!(answer.field("ratelimit"), format!("\"default\";{remaining}={left};{reset}={end}"));
            for prefix in ["ratelimit", "x-ratelimit"] {
                let fields = ["limit", "remaining", "reset"].map(|name| answer.list(&format!("{prefix}-{name}")));
                assert_eq!(fields, [2, left, end].map(|number| number.to_string()), "{prefix}");
            }
            assert_eq!(answer.list("retry-after"), if status == 429 { end.to_string() } else { String::new() });
        }
    }
}

/// Checks the length and the end of the window in the response to a request at `date`.
async fn assert_window(date: u64, quota: &str, length: u64, left: u64) {
    let (service, _) = behind(&RateLimitLayer::new(limiter_at(date, quota).0, key::same()));
    let answer = send(&service, request(&[])).await;
    assert_eq!(answer.field("ratelimit-policy"), format!("\"default\";q=5;w={length}"), "{quota} at {date}");
    assert_eq!(answer.field("ratelimit"), format!("\"default\";r=4;t={left}"), "{quota} at {date}");
}

#[tokio::test]
async fn policy_has_the_real_length_of_each_window() {
    for (kind, length) in [("second", 1), ("minute", 60), ("hour", HOUR), ("day", DAY), ("week", 7 * DAY)] {
        assert_window(FEBRUARY, &format!("5 per calendar {kind}"), length, length).await;
    }
    assert_window(FEBRUARY + 60, "5 per sliding 15m", 900, 930).await;
    assert_window(FEBRUARY + 60, "5 per fixed 15m", 900, 840).await;
    assert_window(FEBRUARY + 60 * DAY, "5 per fixed 3 months", 91 * DAY, 90 * DAY).await;
    assert_window(FEBRUARY, "5 per fixed month from 2027-01-31T12:00:07Z", 28 * DAY, 27 * DAY + 12 * HOUR + 7).await;
    for year in (1970..2100).step_by(9) {
        let (mut date, leap_day) = (((year - 1970) * 365 + (year - 1969) / 4) * DAY, u64::from(year % 4 == 0));
        assert_window(date, "5 per calendar year", (365 + leap_day) * DAY, (365 + leap_day) * DAY).await;
        for days in [31, 28 + leap_day, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31] {
            assert_window(date + DAY, "5 per calendar month", days * DAY, (days - 1) * DAY).await;
            date += days * DAY;
        }
    }
}

#[tokio::test]
async fn policy_has_the_start_day_and_the_limit_of_the_key() {
    assert_window(FEBRUARY, "5 per calendar month from day 30", 29 * DAY, 27 * DAY).await;
    let limiter = limiter_at(FEBRUARY, "5 per calendar month").0;
    let rules = Rules::new().plan("pro", "50 per calendar month".parse().unwrap());
    for (rules, limit) in [(rules.clone(), 77), (rules.assign(key::of::same(), "pro"), 50)] {
        limiter.default_scope().set_rules(rules).unwrap();
        let handle = limiter.default_scope().plan("pro").unwrap().with_limit(77).unwrap().starting_on(15).unwrap();
        let answer = send(&behind(&RateLimitLayer::new(handle, key::same())).0, request(&[])).await;
        assert_eq!(answer.field("ratelimit-policy"), format!("\"pro\";q={limit};w={}", 31 * DAY));
    }
}

#[tokio::test]
async fn policy_has_days_of_23_and_25_hours() {
    // 28 March and 31 October 2027, 00:00 UTC.
    let (spring, autumn) = (FEBRUARY + 55 * DAY, FEBRUARY + 272 * DAY);
    assert_window(spring, "5 per calendar day in Europe/Berlin", 23 * HOUR, 22 * HOUR).await;
    assert_window(autumn, "5 per calendar day in Europe/Berlin", 25 * HOUR, 23 * HOUR).await;
    assert_window(autumn, "5 per calendar month in Europe/Berlin", 31 * DAY + HOUR, 23 * HOUR).await;
    assert_window(FEBRUARY, "5 per calendar month in Asia/Kathmandu", 28 * DAY, 28 * DAY - 345 * 60).await;
}

#[tokio::test]
async fn policy_has_the_real_length_before_and_during_a_lockout() {
    for mode in 0..2 {
        let limiter = limiter_at(FEBRUARY, "1 per calendar month").0;
        limiter.default_scope().set_rules(Rules::new().lockout(Duration::from_secs(HOUR))).unwrap();
        let (service, _) = behind(&RateLimitLayer::new(both_modes(&limiter)[mode].clone(), key::same()));
        for status in [200, 429, 429] {
            let answer = send(&service, request(&[])).await;
            assert_eq!(answer.status, status);
            assert_eq!(answer.field("ratelimit-policy"), format!("\"default\";q=1;w={}", 28 * DAY));
        }
    }
}

/// Two of the three nodes do not own the key. A virtual network begins in January.
#[tokio::test(start_paused = true)]
async fn policy_has_the_real_length_on_each_node() {
    let quota = Quota::per_calendar(3, Window::Month);
    let nodes: [_; 3] = ready_nodes(|| Limiter::builder(quota)).await;
    for mode in [Mode::Exact, Mode::MostlyLocal, Mode::FailClosed] {
        let name = format!("{mode:?}");
        let layer = |node: &Limiter| RateLimitLayer::new(mode.limit(&node.scope(&name, quota), TIMEOUT), key::same());
        let services = nodes.each_ref().map(|node| behind(&layer(node)).0);
        // A node can repeat the owner's refusal by itself.
        for status in [200, 429, 429] {
            for service in &services {
                let answer = send(service, request(&[])).await;
                assert_eq!(answer.status, status, "{mode:?}");
                assert_eq!(answer.field("ratelimit-policy"), format!("\"{name}\";q=3;w={}", 31 * DAY));
            }
        }
    }
}

#[tokio::test]
async fn plans_and_buckets_keep_their_own_fields() {
    let (limiter, _clock) = limiter_at(FEBRUARY + DAY, "60/m");
    let api = limiter.scope("api", Quota::per_minute(10));
    api.set_rules(Rules::new().plan("pro", Quota::per_calendar(1, Window::Month)).assign("", "pro")).unwrap();
    let (service, _) = behind(&RateLimitLayer::limits(
        Limit::new(limiter.default_scope().clone(), key::same()).and(Limit::new(api, key::same())),
    ));
    for status in [200, 429] {
        let answer = send(&service, request(&[])).await;
        assert_eq!(answer.status, status);
        assert_eq!(answer.list("ratelimit-policy"), format!("\"default\";q=60;w=60, \"api/pro\";q=1;w={}", 28 * DAY));
        assert_eq!(answer.list("ratelimit"), format!("\"default\";r=59;t=1, \"api/pro\";r=0;t={}", 27 * DAY));
    }
}

#[tokio::test]
async fn ban_that_outlasts_the_window_gives_its_own_end() {
    let (limiter, _clock) = limiter_at(FEBRUARY - 60, "1 per calendar day");
    limiter.default_scope().set_rules(Rules::new().lockout(Duration::from_secs(HOUR))).unwrap();
    let (service, _) = behind(&RateLimitLayer::new(limiter, key::same()));
    assert_eq!(send(&service, request(&[])).await.status, 200);
    for _ in 0..2 {
        let answer = send(&service, request(&[])).await;
        assert_eq!((answer.field("retry-after"), answer.field("ratelimit")), ("3600", "\"default\";r=0;t=3600"));
    }
}

/// Sends a request that begins an hour before midnight with a cost of 30, and ends after `takes` with the cost `cost`.
/// Other requests use 50 permits just before it ends. Returns what remains of 100.
async fn remaining_after(quota: &str, mode: usize, reserves: bool, takes: u64, cost: u64) -> u64 {
    let (limiter, clock) = limiter_at(FEBRUARY - HOUR, quota);
    let limit = Limit::new(both_modes(&limiter)[mode].clone(), key::same());
    let layer = match reserves {
        true => RateLimitLayer::limits(limit.reserve(|_| 30)),
        false => RateLimitLayer::limits(limit.cost(|_| 30))
            .by_response(ByResponse::cost_in(HeaderName::from_static("x-cost"))),
    };
    let (limiter, clock) = (&limiter, &clock);
    let service = layer.layer(service_fn(|request: Request<Body>| async move {
        clock.advance(Duration::from_secs(takes));
        assert!(limiter.check_n("", 50).allowed);
        if let Some(reservation) = request.extensions().get::<Reservation>() {
            reservation.settle(cost).await;
        }
        Ok::<_, Infallible>(Response::builder().header("x-cost", cost).body(Body::default()).unwrap())
    }));
    let answer = send(&service, request(&[])).await;
    let remaining = limiter.peek("").remaining;
    if !reserves && quota.contains("calendar") {
        let end = DAY - (takes + 23 * HOUR) % DAY;
        assert_eq!(answer.field("ratelimit"), format!("\"default\";r={remaining};t={end}"));
    }
    remaining
}

#[tokio::test]
async fn late_refund_does_not_reach_into_the_next_window() {
    for (mode, reserves) in [(0, false), (0, true), (1, false), (1, true)] {
        for (takes, cost, remaining) in
            [(HOUR - 1, 10, 40), (HOUR, 10, 50), (DAY, 0, 50), (HOUR - 1, 35, 15), (HOUR, 35, 45)]
        {
            let case = format!("mode {mode}, reserves {reserves}, {takes} s, cost {cost}");
            assert_eq!(remaining_after("100 per calendar day", mode, reserves, takes, cost).await, remaining, "{case}");
        }
        for (takes, remaining) in [(1, 40), (500, 40), (989, 40), (990, 50)] {
            assert_eq!(remaining_after("100 per sliding 15m", mode, reserves, takes, 10).await, remaining, "{takes} s");
        }
    }
}
