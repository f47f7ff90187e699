//! Tests that all keys expire, and that decisions depend only on the server's clock.

use std::time::Duration;

use super::support::{self, Raw};
use crate::conformance::Answers as _;
use peerlimit::{Quota, RateLimiter, stores::redis::RedisError};

/// An entry of the slow log: id, time, duration in microseconds, command with arguments, client address, client name.
type Logged = (u64, u64, u64, Vec<Vec<u8>>, String, String);

#[tokio::test]
async fn all_keys_expire_and_a_missing_expiry_is_repaired() {
    let server = support::start();
    let (redis, mut raw) = (support::redis_at(&server), Raw::connect(&server).await);
    // No key of these quotas expires during the test. The second one has the longest possible window.
    for quota in [Quota::per_hour(2).burst(4), Quota::every(Quota::MAX_INTERVAL).burst(120)] {
        let (log, bucket) = (redis.sliding_log("a", quota), redis.token_bucket("a", quota));
        check_expiries(&log, quota, &mut raw).await;
        check_expiries(&bucket, quota, &mut raw).await;
    }
}

/// Checks that the key has an expiry after each kind of write, even if the expiry was removed before the write.
async fn check_expiries(limiter: &impl RateLimiter<Error = RedisError>, quota: Quota, raw: &mut Raw) {
    let burst = quota.burst_size();
    // These sequences cover every kind of write. The last operation of each is under test; the others are setup.
    let ways: [&[(&str, u64)]; 8] = [
        &[("decide", 1)],
        &[("decide", burst)],
        &[("decide", burst), ("decide", 1)],
        &[("charge", 1)],
        &[("charge", u64::MAX), ("charge", 1), ("decide", 1)],
        &[("decide", 2), ("refund", 1)],
        &[("decide", 1), ("decide", 2), ("refund", 1), ("decide", 1)],
        &[("charge", 2 * burst), ("refund", 1)],
    ];
    for way in ways {
        for persist in [false, true] {
            let _gone: String = raw.ask("FLUSHALL").await;
            for (index, (op, permits)) in way.iter().enumerate() {
                if persist && index + 1 == way.len() {
                    for (key, _) in raw.expiries().await {
                        assert_eq!(raw.ask::<u64>(&format!("PERSIST {key}")).await, 1);
                    }
                }
                let _decision = match *op {
                    "decide" => limiter.decided(b"k", *permits).await,
                    "charge" => limiter.charged(b"k", *permits).await,
                    _ => limiter.refunded(b"k", *permits).await,
                };
            }
            let expiries = raw.expiries().await;
            assert_eq!(expiries.len(), 1, "{way:?}");
            let longest = i64::try_from(2 * quota.refill_time().as_millis() + 3).unwrap();
            assert!((0..=longest).contains(&expiries[0].1), "{way:?}, {persist}: {expiries:?}");
        }
    }
}

#[tokio::test]
async fn keys_expire_once_they_no_longer_affect_decisions() {
    let server = support::start();
    let (redis, mut raw) = (support::redis_at(&server), Raw::connect(&server).await);
    let quota = Quota::per_second(2).burst(4);
    for limiter in [redis.sliding_log("a", quota), redis.token_bucket("a", quota)] {
        assert!(!limiter.charged(b"k", 8).await.allowed);
        let _refunded = limiter.refunded(b"k", 1).await;
    }
    tokio::time::sleep(Duration::from_millis(5) + 2 * quota.refill_time()).await;
    assert_eq!(raw.expiries().await, []);
}

#[tokio::test]
async fn clock_of_the_client_does_not_matter() {
    let server = support::start();
    let (redis, mut raw) = (support::redis_at(&server), Raw::connect(&server).await);
    let (log, bucket) = (redis.sliding_log("a", Quota::per_hour(10)), redis.token_bucket("a", Quota::per_hour(10)));
    let _answers = (log.decided(b"k", 1).await, bucket.decided(b"k", 1).await);
    // The client must not send a timestamp, so repeated calls must have the same arguments.
    let _limit: String = raw.ask("CONFIG SET slowlog-log-slower-than 0").await;
    for _ in 0..2 {
        let _answers = (log.decided(b"k", 1).await, bucket.decided(b"k", 1).await);
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    let _limit: String = raw.ask("CONFIG SET slowlog-log-slower-than -1").await;
    let entries: Vec<Logged> = raw.ask("SLOWLOG GET 100").await;
    let mut calls: Vec<_> = entries.into_iter().map(|entry| entry.3).filter(|call| call[0] == b"EVALSHA").collect();
    calls.sort();
    assert_eq!(calls.len(), 4, "{calls:?}");
    assert_eq!((&calls[0], &calls[2]), (&calls[1], &calls[3]));
}
