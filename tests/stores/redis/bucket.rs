//! Tests of the token bucket.

use std::time::Duration;

use super::support::{self, Raw};
use crate::conformance::Answers as _;
use peerlimit::{Limiter, ManualClock, Op, Quota, RateLimiter as _};

const KEY: &str = "peerlimit:{=k}:bucket:=a";

/// Encodes a bucket as 0.1.1 stores it. Times are in microseconds.
fn stored(full_at: f64, written_at: f64, ticks: &[u8]) -> Vec<u8> {
    [&full_at.to_be_bytes(), &written_at.to_be_bytes(), ticks].concat()
}

/// Changes the stored bucket as if it had been written this many microseconds earlier.
async fn move_back(raw: &mut Raw, micros: f64) {
    if let Some(value) = raw.ask::<Option<Vec<u8>>>(&format!("GET {KEY}")).await {
        let full_at = f64::from_be_bytes(value[..8].try_into().unwrap()) - micros;
        raw.set(KEY, &[&full_at.to_be_bytes(), &value[8..]].concat(), "KEEPTTL").await;
    }
}

#[tokio::test]
async fn memory_of_a_key_does_not_grow_with_its_requests() {
    let server = support::start();
    let (redis, mut raw) = (support::redis_at(&server), Raw::connect(&server).await);
    let bucket = redis.token_bucket("a", Quota::per_second(1_000_000).burst(Quota::MAX_BURST));
    for _ in 0..1_000 {
        assert!(bucket.decided(b"k", 1_000_000).await.allowed);
    }
    let bytes: u64 = raw.ask(&format!("MEMORY USAGE {KEY}")).await;
    assert!(bytes <= 160, "{bytes}");
    assert_eq!(raw.ask::<u64>("DBSIZE").await, 1);
}

#[tokio::test]
async fn rates_are_not_rounded() {
    let server = support::start();
    let redis = support::redis_at(&server);
    let rates = [
        Quota::per_second(700_000),
        Quota::per_second(999_999).burst(7),
        Quota::per_minute(61_000),
        Quota::per_hour(7),
        Quota::every(Quota::MAX_INTERVAL).burst(120),
        Quota::per_second(1_000_000).burst(Quota::MAX_BURST),
    ];
    for (index, quota) in rates.into_iter().enumerate() {
        let bucket = redis.token_bucket(&format!("n{index}"), quota);
        let burst = quota.burst_size();
        // Redis must match a local limiter to the nanosecond. Each request uses a fresh key, so the answers do not
        // depend on either clock.
        let local = Limiter::local_with_clock(quota, ManualClock::new());
        for (case, permits) in [1, 2, 3, 7, burst / 3, burst - 1, burst].into_iter().enumerate() {
            let key = format!("{case}");
            let (actual, expected) =
                (bucket.decided(key.as_bytes(), permits).await, local.decided(key.as_bytes(), permits).await);
            assert_eq!(actual.by(""), expected, "{permits} of {quota:?}");
            let key = format!("charged {case}");
            let (actual, expected) =
                (bucket.charged(key.as_bytes(), permits).await, local.charged(key.as_bytes(), permits).await);
            assert_eq!(actual.by(""), expected, "{permits} of {quota:?}");
        }
        assert_eq!(bucket.charged(b"k", u64::MAX).await.by(""), local.charged(b"k", u64::MAX).await, "{quota:?}");
        // A refund of all permits fills the bucket exactly.
        let refunded = bucket.refunded(b"k", 2 * burst).await;
        assert_eq!((refunded.remaining, refunded.reset_after), (burst, Duration::ZERO));
    }
}

#[tokio::test]
async fn decisions_match_those_of_a_local_limiter() {
    let server = support::start();
    let (redis, mut raw) = (support::redis_at(&server), Raw::connect(&server).await);
    // The seed makes a failure reproducible. A permit takes ten hours to refill, so the duration of the test does not
    // matter.
    let seed: u64 = 0x7e57_0001;
    println!("seed {seed:#x}");
    let mut state = seed;
    let mut random = |below: u64| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) % below
    };
    let quota = Quota::every(Duration::from_secs(36_000)).burst(20);
    let bucket = redis.token_bucket("a", quota);
    let clock = ManualClock::new();
    clock.advance(Duration::from_secs(1_000_000_000));
    let local = Limiter::local_with_clock(quota, clock.clone());
    for step in 0..600 {
        let permits = random(25);
        let (actual, expected) = match random(6) {
            0 => (bucket.charged(b"k", permits).await, local.charged(b"k", permits).await),
            1 => (bucket.refunded(b"k", permits).await, local.refunded(b"k", permits).await),
            2 => (bucket.peeked(b"k", permits).await, local.peeked(b"k", permits).await),
            3 => {
                // The Redis clock cannot be advanced, so move the bucket back instead.
                let micros = random(400_000) * 1_000_000;
                clock.advance(Duration::from_micros(micros));
                move_back(&mut raw, micros as f64).await;
                continue;
            }
            _ => (bucket.decided(b"k", permits).await, local.decided(b"k", permits).await),
        };
        let counts = |decision: peerlimit::Decision| (decision.allowed, decision.limit, decision.remaining);
        assert_eq!(counts(actual), counts(expected), "step {step}, {permits} permits\n{actual:?}\n{expected:?}");
        let times =
            [(actual.retry_after, expected.retry_after), (Some(actual.reset_after), Some(expected.reset_after))];
        for (actual, expected) in times {
            assert_eq!(actual.is_some(), expected.is_some(), "step {step}");
            let (actual, expected) = (actual.unwrap_or_default(), expected.unwrap_or_default());
            assert!(
                actual <= expected && expected - actual < Duration::from_secs(60),
                "step {step}: got {actual:?}, expected {expected:?}"
            );
        }
    }
}

#[tokio::test]
async fn debt_is_at_most_one_burst_after_the_clock_went_back() {
    let server = support::start();
    let (redis, mut raw) = (support::redis_at(&server), Raw::connect(&server).await);
    let quota = Quota::per_second(10);
    let bucket = redis.token_bucket("a", quota);
    let now: (u64, u64) = raw.ask("TIME").await;
    let at = ((now.0 + 86_400) * 1_000_000) as f64;
    // Test stored times with and without a fraction of a microsecond, and then the current format.
    for ticks in [Some(&15_999_u16.to_be_bytes()[..]), Some(&[]), None] {
        bucket.reset(b"k").await.unwrap();
        let current = [&at.to_be_bytes()[..], &1.6e9_f32.to_be_bytes(), &1e6_f32.to_be_bytes()].concat();
        raw.set(KEY, &ticks.map_or(current, |ticks| stored(at, at - 1_000_000.0, ticks)), "KEEPTTL").await;
        let refused = bucket.decided(b"k", 1).await;
        assert_eq!(refused.retry_after, Some(Duration::from_millis(1_100)));
        assert_eq!(refused.reset_after, 2 * quota.refill_time());
        tokio::time::sleep(Duration::from_millis(1_100)).await;
        assert!(bucket.decided(b"k", 1).await.allowed);
    }
}

#[tokio::test]
async fn empty_bucket_refills_after_the_quota_is_raised() {
    let server = support::start();
    let redis = support::redis_at(&server);
    let old = redis.token_bucket("a", Quota::per_day(10));
    // The refill interval of the second rate includes a fraction of a microsecond.
    for (rate, op) in [(100, Op::Decide { keep: 0 }), (300, Op::Decide { keep: 0 }), (100, Op::Peek)] {
        old.reset(b"k").await.unwrap();
        assert!(old.decided(b"k", 10).await.allowed);
        let raised = redis.token_bucket("a", Quota::per_second(rate).burst(10));
        // On a slow host, a permit may already have refilled.
        if let Some(wait) = raised.call(op, b"k", 1).await.unwrap().retry_after {
            tokio::time::sleep(wait).await;
            assert!(raised.decided(b"k", 1).await.allowed, "{op:?} at {rate} per second");
        }
    }
}

#[tokio::test]
async fn consumed_permits_carry_over_to_another_quota() {
    let server = support::start();
    let redis = support::redis_at(&server);
    let quotas = [10, 30, 70, 1_000].map(Quota::per_day).into_iter().chain([Quota::per_day(13).burst(500)]);
    for (old, new) in quotas.clone().flat_map(|old| quotas.clone().map(move |new| (old, new))) {
        for consumed in [1, 10, 25, 600] {
            let (before, after) = (redis.token_bucket("a", old), redis.token_bucket("a", new));
            let local = Limiter::local_with_clock(old, ManualClock::new());
            before.reset(b"k").await.unwrap();
            let _charged = (before.charged(b"k", consumed).await, local.charged(b"k", consumed).await);
            local.default_scope().set_quota(new);
            for op in [Op::Peek, Op::Decide { keep: 0 }, Op::Refund] {
                let (actual, expected) =
                    (after.call(op, b"k", 3).await.unwrap(), local.call(op, b"k", 3).await.unwrap());
                let case = format!("{op:?} after {consumed}, from {old:?} to {new:?}: {actual:?}, {expected:?}");
                assert_eq!((actual.allowed, actual.remaining), (expected.allowed, expected.remaining), "{case}");
            }
        }
    }
}

#[tokio::test]
async fn instances_with_different_quotas_count_each_permit_once() {
    let server = support::start();
    let redis = support::redis_at(&server);
    let both = [70, 110].map(|rate| redis.token_bucket("a", Quota::per_day(rate).burst(rate * 1_000)));
    assert!(both[0].decided(b"k", 60_000).await.allowed);
    for request in 0..400 {
        assert!(both[request % 2].decided(b"k", 1).await.allowed);
    }
    assert_eq!(both[0].peeked(b"k", 1).await.remaining, 70_000 - 60_400);
}

#[tokio::test]
async fn bucket_of_another_quota_refills_at_the_faster_rate() {
    let server = support::start();
    let (redis, mut raw) = (support::redis_at(&server), Raw::connect(&server).await);
    let [slow, fast] = [24, 240].map(|rate| redis.token_bucket("a", Quota::per_day(rate).burst(100)));
    for (old, new) in [(&slow, &fast), (&fast, &slow)] {
        old.reset(b"k").await.unwrap();
        assert!(old.decided(b"k", 100).await.allowed);
        move_back(&mut raw, 3_610e6).await;
        assert_eq!(new.peeked(b"k", 1).await.remaining, 10);
    }
}

#[tokio::test]
async fn refusals_under_another_quota_give_no_permits_back() {
    let server = support::start();
    let redis = support::redis_at(&server);
    let old = redis.token_bucket("a", Quota::per_day(100));
    assert!(old.decided(b"k", 100).await.allowed);
    // Both new quotas refill a bucket much sooner. The interval of the second includes a fraction of a microsecond.
    for quota in [Quota::per_day(100).burst(10), Quota::per_day(700).burst(10)] {
        let new = redis.token_bucket("a", quota);
        for op in [Op::Decide { keep: 0 }, Op::Peek] {
            let refused = new.call(op, b"k", 1).await.unwrap();
            assert!(!refused.allowed && refused.reset_after <= 2 * quota.refill_time(), "{refused:?}");
            assert_eq!(old.peeked(b"k", 1).await.remaining, 0, "after {op:?} with {quota:?}");
        }
    }
}

#[tokio::test]
async fn value_written_by_another_program_is_an_error_until_reset() {
    let server = support::start();
    let (redis, mut raw) = (support::redis_at(&server), Raw::connect(&server).await);
    let bucket = redis.token_bucket("a", Quota::per_second(10));
    for (command, expected) in
        [("SET {} hello", "not a token bucket"), ("LPUSH {} x", "WRONGTYPE"), ("SETRANGE {} 8 x", "not a token bucket")]
    {
        let _gone: u64 = raw.ask(&format!("DEL {KEY}")).await;
        let _done: ::redis::Value = raw.ask(&command.replace("{}", KEY)).await;
        let error = bucket.decide(b"k", 1).await.unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
        bucket.reset(b"k").await.unwrap();
        assert!(bucket.decided(b"k", 1).await.allowed);
    }
    // The script validates only the length of a stored value, so even NaN or infinity must give a valid decision.
    let numbers = [f64::NAN, -f64::NAN, f64::NEG_INFINITY, f64::INFINITY, f64::MAX, f64::MIN, -0.0];
    // As two floats, these are a valid interval, followed by an invalid span.
    let spans =
        [f32::NAN, f32::INFINITY, f32::MIN].map(|span| u64::from(1e12_f32.to_bits()) << 32 | u64::from(span.to_bits()));
    let seconds = [&numbers[..], &spans.map(f64::from_bits)].concat();
    for (full_at, written_at) in
        numbers.into_iter().flat_map(|first| seconds.iter().map(move |second| (first, *second)))
    {
        for ticks in [&[0xff, 0xff][..], &[]] {
            raw.set(KEY, &stored(full_at, written_at, ticks), "KEEPTTL").await;
            let decision = bucket.decided(b"k", 1).await;
            assert!(
                decision.remaining <= 9 && decision.reset_after <= Duration::from_secs(2),
                "{full_at}, {written_at}: {decision:?}"
            );
        }
    }
}
