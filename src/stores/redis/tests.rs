use crate::bucket::Gcra;

use super::{
    sliding_log::window,
    token_bucket::{TICKS_PER_MICRO, split},
    *,
};

#[test]
fn names_of_different_keys_are_distinct() {
    let name = |prefix: &str, kind: &str, name: &str, key: &str| {
        let redis = Redis::builder("redis://127.0.0.1/").prefix(prefix).build().unwrap();
        let quota = Quota::per_second(1);
        let limiter = if kind == "log" { redis.sliding_log(name, quota) } else { redis.token_bucket(name, quota) };
        limiter.name_of(key.as_bytes())
    };
    assert_eq!(name("app", "log", "login", "user:1"), "app:{=user:1}:log:=login");
    let mut names = std::collections::HashSet::new();
    for (prefix, limiter, key) in [
        ("a", "b", "c"),
        ("a", "c", "b"),
        ("a:=b", "", "c"),
        ("a", "", "b:=c"),
        ("a", "=b", "c"),
        ("a", "b", "=c"),
        ("a", "b}:log:=c", ""),
        ("a", "b", "{c}"),
        ("a", "b", "}c{"),
    ] {
        for kind in ["log", "bucket"] {
            let written = name(prefix, kind, limiter, key);
            assert_eq!(written.matches(['{', '}']).count(), 2, "{written}");
            assert!(names.insert(written.clone()), "{written} twice");
        }
    }
}

#[test]
fn invalid_prefixes_are_rejected() {
    let redis = Redis::builder("redis://127.0.0.1/").build().unwrap();
    for good in ["a", "peerlimit", "my-app:limits", &"p".repeat(64)] {
        assert!(redis.with_prefix(good).is_ok(), "{good}");
    }
    for bad in ["", "a b", "{a}", "a}", "a\r\n", "\u{e4}", &"p".repeat(65)] {
        let error = redis.with_prefix(bad).unwrap_err().to_string();
        assert!(error.contains(&format!("{bad:?}")) && error.contains("1 to 64"), "{error}");
    }
}

#[test]
fn tick_has_the_same_length_in_script_and_client() {
    let line = format!("local TICKS = {TICKS_PER_MICRO}\n");
    assert!(include_str!("token_bucket.lua").contains(&line), "{line}");
}

#[test]
fn lua_script_stores_the_largest_time_without_rounding() {
    let longest = Quota::every(Quota::MAX_INTERVAL).burst(120);
    let gcra = Gcra::new(&longest);
    let ahead = 2 * longest.burst_size() * gcra.interval();
    // Until the year 2235, the script's times stay below 2^53 us (9.007e15 us), so a double stores them exactly. The
    // largest time is the server's time (8.362e15 us in 2235) plus up to 20 years (0.63e15 us).
    assert!(split(ahead).0 + 8_362_000_000_000_000 < 1 << 53);
    assert!(split(ahead).1 < TICKS_PER_MICRO);
}

#[test]
fn sliding_window_length_equals_the_refill_time() {
    assert_eq!(window(&Quota::per_minute(60)), 60_000_000);
    assert_eq!(window(&Quota::per_second(100).burst(50)), 500_000);
    assert_eq!(window(&Quota::per_second(1_000_000).burst(1)), 1);
    // The refill interval is 1.43 us. The window is rounded up, so that the rate is never exceeded.
    assert_eq!(window(&Quota::per_second(700_000).burst(1)), 2);
    let longest = Quota::every(Quota::MAX_INTERVAL).burst(120);
    assert!(window(&longest) * 2 + 2_000_000_000_000_000 < 1 << 53);
}
