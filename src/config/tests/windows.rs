//! Quotas for calendar windows in files and variables.

use std::time::UNIX_EPOCH;

use crate::{ManualClock, Window};

use super::*;

const HOUR: Duration = Duration::from_secs(60 * 60);

/// Returns a limiter an hour before 1 February 2027, UTC.
fn limiter(config: &Config) -> (Limiter, ManualClock) {
    let clock = ManualClock::new();
    clock.set_date(UNIX_EPOCH + Duration::from_secs(1_801_440_000) - HOUR);
    let limiter = Limiter::local_with_clock(Quota::per_hour(77), clock.clone());
    limiter.apply(config).unwrap();
    (limiter, clock)
}

/// Returns files that have `quota` in each place that takes one, with the path of that place.
fn in_every_place(quota: &str) -> [(&'static str, String); 5] {
    [
        ("quota", format!("quota = '{quota}'\nscopes.api = '1/s'")),
        ("scopes.api", format!("quota = '1/s'\nscopes.api = '{quota}'")),
        ("scopes.api.quota", format!("quota = '1/s'\nscopes.api = {{ quota = '{quota}', exact = true }}")),
        (
            "scopes.api.plans.pro",
            format!("quota = '1/s'\n[scopes.api]\nquota = '1/s'\nplans.pro = '{quota}'\nassign.acme = 'pro'"),
        ),
        ("scopes.api.quotas", format!("quota = '1/s'\n[scopes.api]\nquota = '1/s'\nquotas.acme = '{quota}'")),
    ]
}

fn assert_window_ends_after(quota: &str, left: Duration) {
    for (path, toml) in in_every_place(quota) {
        let (limiter, clock) = limiter(&Config::from_toml(&toml).unwrap());
        let scope = limiter.existing_scope(if path == "quota" { "" } else { "api" }).unwrap();
        assert!(scope.check_n("acme", 10_000).allowed, "{path}");
        assert_eq!(scope.check("acme").retry_after, Some(left), "{path}");
        clock.advance(left);
        assert_eq!(scope.check("acme").remaining, 9_999, "{path}");
    }
}

fn assert_rejected(quota: &str, cause: &str) {
    for (path, toml) in in_every_place(quota) {
        let error = Config::from_toml(&toml).unwrap_err().to_string();
        assert!(error.starts_with(&format!("{path}: ")) && error.contains(cause), "{error}");
    }
}

#[test]
fn scopes_plans_and_keys_take_calendar_quotas() {
    assert_window_ends_after("10000 per calendar month", HOUR);
    assert_window_ends_after("10k / Calendar Day in UTC", HOUR);
    assert_window_ends_after("10000 per calendar month from day 3", 49 * HOUR);
    assert_window_ends_after("10000 per sliding 1h", HOUR + HOUR / 10);
    assert_window_ends_after("10000 per fixed 15m", HOUR / 4);
    assert_window_ends_after("10000 per fixed 3 months from 2026-11-01T03:00:00+01:00", 3 * HOUR);
    let monthly = Quota::per_calendar(10_000, Window::Month);
    assert_eq!(Config::from_yaml("quota: 10000 per calendar month").unwrap().quota, monthly);
    assert_eq!(layered("quota = '1/s'", &[("PL_QUOTA", "10000 per calendar month")]).unwrap().quota, monthly);
}

#[test]
fn time_zone_needs_its_feature() {
    let quota = "10000 per calendar month in America/New_York";
    if cfg!(feature = "time-zones") {
        assert_window_ends_after(quota, 6 * HOUR);
        assert_window_ends_after(&format!("{quota}, starting on the 2nd"), 30 * HOUR);
        assert_rejected("1 per calendar day in America/Argentina/Buenos_Airs", "America/Argentina/Buenos_Airs");
    } else {
        assert_rejected(quota, "need the feature `time-zones`");
    }
}

#[test]
fn invalid_calendar_quota_names_its_place_and_cause() {
    assert_rejected("100 per calendar day burst 5", "a window has no separate burst");
    assert_rejected("100 per calendar month from day 32", "start day is 32, must be from 1 to 31");
    assert_rejected("100 per calendar week from day 2", "only a quota for a calendar month");
    assert_rejected("100 per fixed 2d in Europe/Berlin", "other windows are in UTC");
    assert_rejected("100 per fixed 15m from 2027-01-31T12:00:00", "with Z or an offset");
    assert_rejected("100 per month", "per calendar month");
    assert_rejected("100 per calendar quarter", "day, week, month or year");
    assert_rejected("100/d in Europe/Berlin", "per calendar day in Europe/Berlin");
    assert_rejected("0 per calendar day", "must be from 1 to");
}

#[test]
fn reload_keeps_the_count_within_a_kind_of_window() {
    let config = |quota: &str| Config::from_toml(&format!("quota = '{quota}'")).unwrap();
    let (limiter, clock) = limiter(&config("100/d"));
    let reload = |quota| {
        let before = limiter.health().rules_fingerprint;
        limiter.apply(&config(quota)).unwrap();
        assert_ne!(limiter.health().rules_fingerprint, before, "{quota}");
        limiter.peek("acme").remaining
    };
    assert!(limiter.check_n("acme", 30).allowed);
    assert_eq!(reload("100 per calendar day"), 100);
    assert!(limiter.check_n("acme", 60).allowed);
    assert_eq!(reload("200 per calendar day"), 140);
    assert_eq!(reload("20 per calendar day"), 0);
    assert_eq!(reload("100 per calendar month"), 100);
    // A rollback finds the former counts.
    assert_eq!(reload("100/d"), 70);
    assert_eq!(reload("100 per calendar day"), 40);
    clock.advance(HOUR);
    assert_eq!(limiter.peek("acme").remaining, 100);
}
