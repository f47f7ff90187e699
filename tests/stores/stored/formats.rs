//! Pins the names and values of the keys, which later releases must still read.

use peerlimit::{Limiter, OnTimeout, Quota};

use crate::redis::support::{self, Raw};

use super::{admitted, clock, monthly, scope_with, stored, used};

#[tokio::test]
async fn window_is_a_decimal_count_under_its_kind_and_end() {
    let server = support::start();
    let (redis, mut raw) = (support::redis_at(&server), Raw::connect(&server).await);
    for (quota, window, minutes) in [
        ("100 per calendar month", "month-1801440000", 120),
        ("100 per calendar month from day 2", "month-1801526400", 1_560),
        ("100 per calendar day", "day-1801440000", 120),
        ("100 per calendar minute", "minute-1801436460", 3),
        ("100 per calendar hour", "hour-1801440000", 120),
        ("100 per calendar week", "week-1801440000", 120),
        ("100 per calendar year", "year-1830297600", 481_080),
        ("100 per fixed 15m", "900s-1801437300", 45),
        ("100 per fixed month from 2026-03-01T00:10:00Z", "2678400s-1801440600", 130),
    ] {
        let (scope, name) =
            (scope_with(&clock(), quota.parse().unwrap()), format!("peerlimit:{{=ann}}:{window}:=tokens"));
        let handle = scope.exact().stored_in(&redis);
        assert_eq!(admitted(&handle, "ann", 7).await, 7);
        assert_eq!(raw.ask::<String>(&format!("GET {name}")).await, "7");
        scope.charge("ann", 30);
        assert_eq!(used(&handle, "ann").await, 37);
        assert_eq!(raw.ask::<String>(&format!("GET {name}")).await, "37 30");
        assert_eq!(raw.ask::<u64>(&format!("PTTL {name}")).await.div_ceil(60_000), minutes);
    }
}

#[tokio::test]
async fn bucket_is_a_level_with_its_time_and_quota() {
    const NAME: &str = "peerlimit:{=ann}:level:=tokens";
    let server = support::start();
    let (handle, mut raw) = (stored(&support::redis_at(&server), Quota::per_day(24)), Raw::connect(&server).await);
    let value = |micros, named| [[7.0, micros, 5.76e13, 24.0].map(f64::to_be_bytes).as_flattened(), &[named]].concat();
    assert!(handle.check_n("ann", 7).await.unwrap().allowed);
    let written: Vec<u8> = raw.ask(&format!("GET {NAME}")).await;
    let micros = f64::from_be_bytes(written[8..16].try_into().unwrap());
    assert_eq!(written, value(micros, 0));
    assert_eq!(raw.ask::<u64>(&format!("TTL {NAME}")).await.div_ceil(3_600), 7);
    // Two hours ago, and before the server's clock was set back by two hours.
    for (shift, expected) in [(-7.2e9, 5), (7.2e9, 7)] {
        raw.set(NAME, &value(micros + shift, 1), "KEEPTTL").await;
        assert_eq!(used(&handle, "ann").await, expected);
    }
}

#[tokio::test]
async fn braces_and_colons_cause_no_collision() {
    let server = support::start();
    let (redis, parts) = (support::redis_at(&server), ["", "a", "a:", ":a", "{a}", "a}:level:=a", "level:=a", "=a"]);
    for quota in [monthly(1), Quota::per_day(1)] {
        let limiter = Limiter::local_with_clock(quota, clock());
        for (name, key) in parts.iter().flat_map(|name| parts.map(|key| (name, key))) {
            let handle = limiter.scope(name, quota).exact().stored_in(&redis);
            assert_eq!(admitted(&handle, key, 2).await, 1, "{name} {key}");
        }
    }
    assert_eq!(admitted(&redis.token_bucket("a", Quota::per_day(1)), "a", 2).await, 1);
    assert_eq!(Raw::connect(&server).await.ask::<usize>("DBSIZE").await, 129);
}

#[tokio::test]
async fn damaged_value_fails_only_its_key() {
    let server = support::start();
    let (redis, mut raw) = (support::redis_at(&server), Raw::connect(&server).await);
    for (quota, kind) in [(monthly(10), "month-1801440000"), (Quota::per_day(10), "level")] {
        raw.set(&format!("peerlimit:{{=ann}}:{kind}:="), &[0xff; 33], "KEEPTTL").await;
        let limiter = Limiter::local_with_clock(quota, clock());
        let handle = limiter.default_scope().exact().stored_in(&redis);
        assert_eq!([admitted(&handle, "ann", 20).await, admitted(&handle, "bob", 20).await], [10, 10]);
        assert_eq!(limiter.stats().owner_timeouts, 20);
        assert!(limiter.health().to_string().contains("the stored value is not a"));
        assert!(handle.on_timeout(OnTimeout::Fail).check("ann").await.is_err());
    }
}
