//! Tests of when a fixed window begins and ends. Some take several seconds, because the server's clock is real.

use std::{sync::Arc, time::Instant};

use peerlimit::Quota;
use tokio::time::sleep;

use super::*;

fn days(days: u64, count: u64) -> Quota {
    Quota::new(count, Duration::from_secs(days * 24 * 60 * 60)).unwrap()
}

/// Returns the seconds until the counter expires, or -1 if it never expires.
fn seconds_left(server: &Server, key: &str) -> i64 {
    raw(server, &format!("mg {key} t")).trim().strip_prefix("HD t").unwrap().parse().unwrap()
}

#[tokio::test]
async fn window_begins_with_the_first_request() {
    let server = start();
    let limiter = limiter("api", Quota::new(3, Duration::from_secs(5)).unwrap(), &server);
    let first = limiter.decide(b"ann", 1).await.unwrap();
    assert_eq!((first.remaining, first.reset_after), (2, Duration::from_millis(5_100)));
    assert!(limiter.decide(b"ann", 2).await.unwrap().allowed);
    for _ in 0..5 {
        // A refused request does not extend the window.
        let refused = limiter.decide(b"ann", 1).await.unwrap();
        assert!(!refused.allowed);
        sleep(Duration::from_millis(50)).await;
    }
    let refused = limiter.decide(b"ann", 1).await.unwrap();
    sleep_with(&server, refused.retry_after.unwrap()).await;
    assert_eq!(limiter.decide(b"ann", 1).await.unwrap().remaining, 2);
}

#[tokio::test]
async fn retries_after_the_reported_wait_are_admitted() {
    let server = Arc::new(start());
    let limiter = limiter("api", Quota::per_second(1), &server);
    // The server's clock ticks once a second. Stagger the windows, so that each starts at a different point in a tick.
    let try_key = |key: u64| {
        let (limiter, server) = (limiter.clone(), Arc::clone(&server));
        async move {
            sleep(Duration::from_millis(key * 67)).await;
            assert!(limiter.decide(&key.to_be_bytes(), 1).await.unwrap().allowed);
            // A tick between two requests ends the window, and the second request begins another.
            let begin = Instant::now();
            let wait = loop {
                assert!(begin.elapsed() < TIMEOUT, "key {key} is never refused");
                if let Some(wait) = limiter.decide(&key.to_be_bytes(), 1).await.unwrap().retry_after {
                    break wait;
                }
            };
            sleep_with(&server, wait).await;
            (wait, limiter.peek(&key.to_be_bytes()).await.unwrap().allowed)
        }
    };
    let tries: Vec<_> = (0..16).map(|key| tokio::spawn(try_key(key))).collect();
    for (key, outcome) in tries.into_iter().enumerate() {
        let (wait, allowed) = outcome.await.unwrap();
        assert!(allowed, "key {key}: still refused after {wait:?}");
        assert!(wait <= Duration::from_millis(2_100), "key {key}: {wait:?}");
    }
}

#[tokio::test]
async fn at_most_twice_the_limit_is_admitted_per_period() {
    const LIMIT: usize = 20;
    let server = start();
    let limiter = limiter("api", Quota::per_second(LIMIT as u64), &server);
    let begin = Instant::now();
    let mut passed: Vec<(Duration, Duration)> = Vec::new();
    while passed.len() < 4 * LIMIT {
        let asked = begin.elapsed();

        if limiter.decide(b"hot", 1).await.unwrap().allowed {
            passed.push((asked, begin.elapsed()));
        } else {
            let (_, last) = passed.last().unwrap();
            assert!(asked < *last + Duration::from_secs(3), "no new window has begun since {last:?}");
        }
        tokio::task::yield_now().await;
    }
    for (first, one_too_many) in passed.iter().zip(&passed[2 * LIMIT..]) {
        // The span from the first request to the last answer is an upper bound for the time between the two
        // admissions.
        let apart = one_too_many.1 - first.0;
        assert!(apart >= Duration::from_millis(998), "more than twice the limit within {apart:?} at {first:?}");
    }
    // Only the first window may be shorter than a second.
    assert!(begin.elapsed() >= Duration::from_millis(2 * 998), "four windows in {:?}", begin.elapsed());
}

#[tokio::test]
async fn windows_can_be_longer_than_thirty_days() {
    let server = start();
    // memcached cannot store an expiry after January 2038.
    let days_until_2038 = (i32::MAX as u64 - std::time::UNIX_EPOCH.elapsed().unwrap().as_secs()) / (24 * 60 * 60);
    for window in [30, 31, 60, 365, 3_650.min(days_until_2038 - 1)] {
        let quota = days(window, 200);
        let limiter = limiter(&format!("d{window}"), quota, &server);
        assert_eq!(limiter.decide(b"ann", 1).await.unwrap().remaining, 199, "{window} days");
        let second = limiter.decide(b"ann", 1).await.unwrap();
        assert_eq!(second.remaining, 198, "{window} days");
        // Both the client and the server use whole seconds, so their clocks may seem to differ by up to two seconds.
        let off = second.reset_after.abs_diff(quota.period());
        assert!(off <= Duration::from_secs(4), "{window} days: {:?}", second.reset_after);
        let left = seconds_left(&server, &format!("peerlimit:d{window}:=ann"));
        assert!(left.abs_diff(quota.period().as_secs() as i64) <= 3, "{window} days: {left} s");
    }
}

#[tokio::test]
async fn missing_counter_expiry_is_restored() {
    let server = start();
    let limiter = limiter("api", Quota::per_minute(10), &server);
    let key = "peerlimit:api:=ann";
    let plant = || {
        raw(&server, &format!("set {key} 0 0 1\r\n4"));
        assert_eq!(seconds_left(&server, key), -1);
    };
    for (name, deciding, remaining) in [
        ("decide", limiter.decide(b"ann", 1), 5),
        ("peek", limiter.peek(b"ann"), 6),
        ("charge", limiter.charge(b"ann", 2), 4),
        ("refund", limiter.refund(b"ann", 1), 7),
    ] {
        plant();
        let decision = deciding.await.unwrap();
        assert_eq!(decision.remaining, remaining, "{name}");
        assert_eq!(decision.reset_after, Duration::from_millis(60_650), "{name}");
        assert!((58..=60).contains(&seconds_left(&server, key)), "{name}");
    }
}

#[tokio::test]
async fn window_is_shortened_with_its_period() {
    let server = start();
    for (old, new) in [(days(1, 10), Quota::per_minute(10)), (days(365, 100), days(40, 10))] {
        let name = format!("api{}", new.period().as_secs());
        assert!(limiter(&name, old, &server).decide(b"ann", 10).await.unwrap().allowed);
        let refused = limiter(&name, new, &server).decide(b"ann", 1).await.unwrap();
        assert!(refused.retry_after.unwrap() <= new.period() + Duration::from_secs(1), "{refused:?}");
        let left = seconds_left(&server, &format!("peerlimit:{name}:=ann"));
        assert!(left.abs_diff(new.period().as_secs() as i64) <= 5, "{left} s");
    }
}

#[tokio::test]
async fn refund_applies_only_to_the_window_of_its_permits() {
    let server = start();
    let check = async |seconds: u64| {
        let limiter = limiter(&format!("s{seconds}"), Quota::new(100, Duration::from_secs(seconds)).unwrap(), &server);
        let (reserved, reservation) = limiter.reserve(b"ann", 100).await.unwrap();
        sleep_with(&server, reserved.reset_after).await;
        assert!(limiter.decide(b"ann", 100).await.unwrap().allowed);
        reservation.settle(0).await;
        assert_ne!(counter(&server, &format!("peerlimit:s{seconds}:=ann")), Some(0), "{seconds} s");
    };
    let in_time = async {
        let limiter = limiter("api", Quota::per_minute(100), &server);
        let (_, reservation) = limiter.reserve(b"ann", 100).await.unwrap();
        sleep(Duration::from_millis(2_500)).await;
        reservation.settle(10).await;
        assert_eq!(limiter.peek(b"ann").await.unwrap().remaining, 90);
    };
    tokio::join!(check(1), check(3), in_time);
}
