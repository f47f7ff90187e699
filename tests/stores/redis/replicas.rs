//! Tests with servers that become read-only replicas.

use std::time::{Duration, Instant};

use peerlimit::{Quota, RateLimiter as _, stores::redis::RedisError};
use peerlimit_testkit::ports::free_port;

use super::{
    load::{AMPLE, Load},
    support::{self, Raw},
};

use crate::conformance::Answers as _;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_switches_to_the_new_master_under_load() {
    let old = support::start_with(&["--repl-diskless-sync-delay", "0"]);
    let new = support::start_with(&["--repl-diskless-sync-delay", "0"]);
    let (mut old_raw, mut new_raw) = (Raw::connect(&old).await, Raw::connect(&new).await);
    let _ok: String = new_raw.ask(&format!("REPLICAOF 127.0.0.1 {}", old.port)).await;
    let redis = support::with_long_timeouts(support::builder(&old).or(support::url(&new))).build().unwrap();
    let load = Load::start(&redis);
    load.wait_for_decisions().await;
    // Wait until the used permits are replicated, so that the replica knows them when it takes over.
    let log = redis.sliding_log("kept", Quota::per_hour(10));
    assert_eq!(log.decided(b"k", 10).await.remaining, 0);
    let begin = Instant::now();
    while new_raw.ask::<u64>("EXISTS peerlimit:{=k}:log:=kept").await == 0 {
        assert!(begin.elapsed() < Duration::from_secs(20), "not replicated");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let _ok: String = new_raw.ask("REPLICAOF NO ONE").await;
    let _ok: String = old_raw.ask(&format!("REPLICAOF 127.0.0.1 {}", new.port)).await;
    load.wait_for_decisions().await;
    assert!(!log.decided(b"k", 1).await.allowed);
    // Switch back.
    let _ok: String = old_raw.ask("REPLICAOF NO ONE").await;
    let _ok: String = new_raw.ask(&format!("REPLICAOF 127.0.0.1 {}", old.port)).await;
    load.wait_for_decisions().await;
    let (_, errors) = load.stop().await;
    assert!(errors.is_empty(), "{errors:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_is_used_again_after_it_was_read_only() {
    let server = support::start();
    let mut raw = Raw::connect(&server).await;
    let redis = support::builder(&server).timeout(Duration::from_millis(100)).build().unwrap();
    let bucket = redis.token_bucket("a", AMPLE);
    support::until_it_works(&bucket).await;
    // Make the server read-only, by making it a replica of a server that does not exist.
    let _ok: String = raw.ask(&format!("REPLICAOF 127.0.0.1 {}", free_port())).await;
    let begin = Instant::now();
    let _before: String = raw.ask("CONFIG RESETSTAT").await;
    for _ in 0..50 {
        let error = bucket.decide(b"k", 1).await.unwrap_err();
        assert!(matches!(error, RedisError::Unavailable { .. } | RedisError::Timeout { .. }), "{error:?}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    // Check that the client did not open a new connection for every request.
    let stats: String = raw.ask("INFO stats").await;
    let line = stats.lines().find_map(|line| line.strip_prefix("total_connections_received:")).unwrap();
    // After the first attempts, the backoff allows one every 250 ms.
    let most = 8 + begin.elapsed().as_millis() / 250;
    assert!(line.trim().parse::<u128>().unwrap() <= most, "{line} connections, at most {most} expected");
    let _ok: String = raw.ask("REPLICAOF NO ONE").await;
    support::until_it_works(&bucket).await;
}

#[tokio::test]
async fn client_leaves_a_master_that_has_lost_its_replicas() {
    let (old, new) = (support::start(), support::start());
    let redis = support::with_long_timeouts(support::builder(&old).or(support::url(&new))).build().unwrap();
    let bucket = redis.token_bucket("a", Quota::per_hour(10));
    assert!(bucket.decided(b"k", 1).await.allowed);
    let _ok: String = Raw::connect(&old).await.ask("CONFIG SET min-replicas-to-write 1").await;
    assert!(bucket.decided(b"k", 1).await.allowed);
    assert_eq!(Raw::connect(&new).await.ask::<u64>("DBSIZE").await, 1);
}
