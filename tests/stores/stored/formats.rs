//! Pins the names and values of the keys, which later releases must still read.

use std::time::{Duration, UNIX_EPOCH};

use peerlimit::{Exact, Limiter, OnTimeout, Quota, stores::redis::Redis};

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

#[tokio::test]
async fn number_that_is_no_count_is_an_error() {
    let server = support::start();
    let mut raw = Raw::connect(&server).await;
    let handle = stored(&support::redis_at(&server), monthly(10)).on_timeout(OnTimeout::Fail);
    for value in ["-5", "1.5", "nan", "inf", ""] {
        raw.set("peerlimit:{=ann}:month-1801440000:=tokens", value.as_bytes(), "KEEPTTL").await;
        assert!(handle.check("ann").await.is_err(), "{value:?}");
    }
}

/// Returns the handle, the key and the count of each value in `formats_0_1_5.txt`, 61 minutes after it was written.
fn recorded_counts(redis: &Redis) -> Vec<(Exact, &'static str, u64)> {
    let clock = clock();
    clock.set_date(UNIX_EPOCH + Duration::from_secs(1_805_112_000));
    let quota = |text: &str| text.parse::<Quota>().unwrap();
    let handle = |quota| scope_with(&clock, quota).exact().stored_in(redis);
    let windows = [
        "calendar minute",
        "calendar hour",
        "calendar day",
        "calendar week",
        "calendar month",
        "calendar month from day 17",
        "calendar year",
        "fixed 15m",
        "fixed month from 2026-01-31T09:30:00Z",
        "fixed 3 months from 2026-11-30T17:45:10Z",
    ];
    let windows = windows.map(|window| handle(quota(&format!("1000 per {window}"))));
    let mut counts: Vec<_> = windows.into_iter().zip(3..).map(|(handle, count)| (handle, "ann", count)).collect();
    let moved = scope_with(&clock, monthly(1_000));
    moved.charge("moved", 30);
    let hashed = Limiter::local_with_clock(monthly(1), clock.clone()).scope("my tokens", monthly(1_000));
    counts.extend([
        (handle(quota("1000 per calendar day").in_time_zone("Asia/Kolkata").unwrap()), "ann", 13),
        (handle(Quota::per_day(48)), "ann", 14 - 2),
        (handle(Quota::per_day(48)).with_quota(Quota::per_day(96)).unwrap(), "named", 50 - 4),
        (handle(quota("1000 per sliding 2h")), "ann", 15),
        (handle(quota("1000 per sliding 2h")), "list", 34),
        (moved.exact().stored_in(redis), "moved", 37),
        (hashed.exact().stored_in(&redis.with_prefix("shop").unwrap()), "hashed {key}", 21),
    ]);
    counts
}

/// Commit 35f8215e wrote these keys. Each line has a command, a name, and the value in hexadecimal.
#[tokio::test]
async fn keys_of_0_1_5_keep_their_counts() {
    const RECORDED_AT_MICROS: f64 = 1_798_594_093_633_981.0;
    let server = support::start();
    let mut raw = Raw::connect(&server).await;
    let shift = UNIX_EPOCH.elapsed().unwrap().as_micros() as f64 - 61.0 * 60e6 - RECORDED_AT_MICROS;
    for line in include_str!("formats_0_1_5.txt").lines() {
        let [command, name, hex] = line.split(' ').collect::<Vec<_>>()[..] else { panic!("{line}") };
        let mut value: Vec<_> =
            (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect();
        let times = match name.split(':').nth(2).unwrap() {
            "level" => 8..9,
            "log-7200s" => 16..value.len(),
            _ => 0..0,
        };
        for at in times.step_by(16) {
            let time = value[at..].first_chunk_mut().unwrap();
            *time = (f64::from_be_bytes(*time) + shift).to_be_bytes();
        }
        let parts: Vec<_> = value.chunks(if command == "RPUSH" { 16 } else { value.len() }).collect();
        ::redis::cmd(command).arg(name).arg(parts).exec_async(raw.connection()).await.unwrap();
    }
    let counts = recorded_counts(&support::redis_at(&server));
    for (handle, key, count) in &counts {
        let usage = handle.usage(key).await.unwrap();
        assert_eq!(usage.used, *count, "{key}");
        if usage.window.is_none() && usage.limit == 1_000 {
            assert!((57..60).contains(&(usage.reset_after.as_secs() / 60)), "{usage:?}");
        }
        assert!(handle.check_n(key, usage.limit - count).await.unwrap().allowed, "{usage:?}");
        assert_eq!(admitted(handle, key, 1).await, 0, "{usage:?}");
    }
    assert_eq!(raw.ask::<usize>("DBSIZE").await, counts.len());
}
