//! Tests of settings, key names and authentication.

use std::time::Duration;

use super::support::{self, Raw};
use crate::conformance::Answers as _;
use peerlimit::{
    Quota, RateLimiter as _,
    stores::redis::{Redis, RedisError},
};

#[test]
fn error_names_the_invalid_setting_and_its_bound() {
    let builder = || Redis::builder("redis://127.0.0.1/");
    for bad in [Duration::ZERO, Duration::from_micros(999), Duration::from_secs(61), Duration::MAX] {
        let error = builder().timeout(bad).build().unwrap_err().to_string();
        assert_eq!(error, format!("timeout is {bad:?}, must be from 1ms to 60s"));
    }
    for bad in ["", "{x}", "a b", "a\n", &"p".repeat(65)] {
        let error = builder().prefix(bad).build().unwrap_err();
        assert_eq!(
            error.to_string(),
            format!("prefix is {bad:?}, must be 1 to 64 graphic ASCII characters without braces")
        );
        let redis = builder().build().unwrap();
        assert_eq!(redis.with_prefix(bad).unwrap_err(), error);
    }
}

#[test]
fn error_for_an_invalid_url_hides_the_password() {
    let tls = "rediss://user:hush@host/x";
    for bad in ["", "127.0.0.1:6379", "http://user:hush@host/", tls, "redis://user:hush@host/x"] {
        let error = Redis::builder("redis://127.0.0.1/").or(bad).build().unwrap_err();
        assert!(error.to_string().starts_with("URL 1 is invalid"), "{bad}: {error}");
        let builder = format!("{:?}", Redis::builder(bad));
        for text in [error.to_string(), format!("{error:?}"), builder] {
            assert!(!text.contains("hush"), "{text}");
        }
    }
    let error = Redis::cluster(Vec::<String>::new()).build().unwrap_err();
    assert!(error.to_string().starts_with("list of URLs is invalid"), "{error}");
}

#[tokio::test]
async fn limiters_share_a_quota_only_if_name_and_prefix_and_kind_match() {
    let server = support::start();
    let (redis, mut raw) = (support::redis_at(&server), Raw::connect(&server).await);
    let quota = Quota::per_hour(2);
    let shop = redis.with_prefix("shop").unwrap();
    assert_eq!(redis.sliding_log("a", quota).passes(b"k").await, 2);
    assert_eq!(shop.sliding_log("a", quota).passes(b"k").await, 2);
    assert_eq!(shop.sliding_log("b", quota).passes(b"k").await, 2);
    assert_eq!(shop.token_bucket("b", quota).passes(b"k").await, 2);
    let other = support::with_long_timeouts(support::builder(&server)).prefix("shop").build().unwrap();
    assert_eq!(other.sliding_log("a", quota).passes(b"k").await, 0);
    assert_eq!(other.token_bucket("b", quota).passes(b"k").await, 0);
    let mut keys: Vec<String> = raw.ask("KEYS *").await;
    keys.sort();
    let expected = ["peerlimit:{=k}:log:=a", "shop:{=k}:bucket:=b", "shop:{=k}:log:=a", "shop:{=k}:log:=b"];
    assert_eq!(keys, expected);
}

#[tokio::test]
async fn reset_restores_the_quota_of_one_key() {
    let server = support::start();
    let redis = support::redis_at(&server);
    let quota = Quota::per_hour(3);
    let (log, bucket) = (redis.sliding_log("a", quota), redis.token_bucket("a", quota));
    for key in ["k", "l", "a b {}\r\n"] {
        assert_eq!((log.passes(key.as_bytes()).await, bucket.passes(key.as_bytes()).await), (3, 3));
    }
    for key in ["k", "a b {}\r\n", "unknown"] {
        log.reset(key).await.unwrap();
        bucket.reset(key).await.unwrap();
        assert_eq!((log.passes(key.as_bytes()).await, bucket.passes(key.as_bytes()).await), (3, 3));
    }
    assert_eq!((log.passes(b"l").await, bucket.passes(b"l").await), (0, 0));
}

#[tokio::test]
async fn each_decision_sends_one_command() {
    let server = support::start();
    let (redis, mut raw) = (support::redis_at(&server), Raw::connect(&server).await);
    let quota = Quota::per_hour(3);
    let (log, bucket) = (redis.sliding_log("a", quota), redis.token_bucket("a", quota));
    // Warm up before counting commands, because each limiter's first request also uploads its script.
    let _warm = (log.peeked(b"k", 1).await, bucket.peeked(b"k", 1).await);
    let _reset: String = raw.ask("CONFIG RESETSTAT").await;
    for cost in [1, 2, 1, 0, 9] {
        let _answers = (log.decided(b"k", cost).await, bucket.decided(b"k", cost).await);
    }
    let calls = [raw.calls("evalsha").await, raw.calls("eval").await, raw.calls("script|load").await];
    assert_eq!(calls, [10, 0, 0]);
}

#[tokio::test]
async fn wrong_password_returns_a_typed_error() {
    let server = support::start_with(&["--requirepass", "hush"]);
    let quota = Quota::per_hour(3);
    let with = |user: &str| Redis::builder(format!("redis://{user}{}/2", server.addr()));
    let right = support::with_long_timeouts(with(":hush@")).build().unwrap();
    assert!(right.token_bucket("a", quota).decided(b"k", 1).await.allowed);
    for wrong in ["", ":not-hush@"] {
        let bucket = with(wrong).timeout(Duration::from_millis(500)).build().unwrap().token_bucket("a", quota);
        // On a busy host, a request may time out before the server has answered.
        support::eventually("a typed error", async || {
            let error = bucket.decide(b"k", 1).await.unwrap_err();
            assert!(!format!("{error} {error:?}").contains("hush"), "the error reveals the password: {error:?}");
            matches!(error, RedisError::Server { .. } | RedisError::Unavailable { .. })
        })
        .await;
    }
}
