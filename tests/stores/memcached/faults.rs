//! Tests with servers that are unreachable, hang, or restart.

use std::time::Instant;

use peerlimit::{Quota, stores::memcached::MemcachedError};
use tokio::{task::JoinSet, time::sleep};

use super::*;
use crate::punctual::{self, Answers, timed};

const QUOTA: Quota = Quota::per_hour(1_000_000);
/// The default timeout.
const SHORT: Duration = Duration::from_millis(50);

/// Sends requests until one succeeds. Returns how many it has sent.
async fn until_it_works(limiter: &FixedWindow) -> u64 {
    let mut sent = 0;
    eventually("a request succeeds", async || {
        sent += 1;
        limiter.decide(b"key", 1).await.is_ok()
    })
    .await;
    sent
}

#[tokio::test]
async fn client_connects_to_a_server_that_starts_later() {
    let port = free_port();
    let limiter = FixedWindow::builder("api", QUOTA).server(format!("localhost:{port}")).build().unwrap();
    let error = limiter.decide(b"key", 1).await.unwrap_err();
    assert!(matches!(error, MemcachedError::Unreachable { .. } | MemcachedError::Timeout { .. }), "{error}");
    let _server = start_at(port);
    until_it_works(&limiter).await;
}

#[tokio::test]
async fn unreachable_server_is_an_error_not_a_refusal() {
    let mut server = start();
    let limiter = limiter("api", QUOTA, &server);
    until_it_works(&limiter).await;
    server.kill();
    for _ in 0..100 {
        match limiter.decide(b"key", 1).await {
            Err(MemcachedError::Unreachable { source, .. } | MemcachedError::Disconnected { source, .. }) => {
                assert!(!source.to_string().is_empty());
            }
            other => panic!("{other:?}"),
        }
    }
    let error = limiter.decide(b"key", 1).await.unwrap_err();
    assert_eq!(error.to_string(), format!("memcached server {} cannot be reached", server.addr()));
    assert!(std::error::Error::source(&error).is_some());
    limiter.peek(b"key").await.unwrap_err();
    limiter.refund(b"key", 1).await.unwrap_err();
    limiter.reset("key").await.unwrap_err();
}

#[tokio::test]
async fn restarted_server_is_used_again() {
    let mut server = start();
    let limiter = limiter("api", QUOTA, &server);
    for round in 0..3 {
        until_it_works(&limiter).await;
        server.kill();
        // Keep the server down for longer than the maximum reconnect backoff.
        let begin = Instant::now();
        while begin.elapsed() < Duration::from_millis(700) {
            limiter.decide(b"key", 1).await.unwrap_err();
            sleep(Duration::from_millis(2)).await;
        }
        server.restart();
        until_it_works(&limiter).await;
        // The server has lost its data.
        assert!(limiter.peek(b"key").await.unwrap().remaining >= QUOTA.count() - 2, "round {round}");
    }
}

#[tokio::test]
async fn restart_between_requests_causes_no_error() {
    let mut server = start();
    let limiter = limiter("api", QUOTA, &server);
    assert!(limiter.decide(b"key", 1).await.unwrap().allowed);
    server.kill();
    server.restart();
    // Wait until the client has noticed that the connection was closed.
    sleep(Duration::from_millis(20)).await;
    // After a stall, this task wakes together with that of the connection.
    tokio::task::yield_now().await;
    assert!(limiter.decide(b"key", 1).await.unwrap().allowed);
}

#[tokio::test]
async fn check_returns_in_time_if_the_server_is_suspended() {
    punctual::in_time(async || vec![while_stopped().await]).await;
}

/// Returns the response times of 16 callers while the server is suspended.
async fn while_stopped() -> Answers {
    const LOAD: Duration = Duration::from_millis(1_500);
    let server = start();
    let patient = limiter("api", QUOTA, &server);
    let limiter = builder("api", QUOTA, &server).timeout(SHORT).build().unwrap();
    let sent_before = until_it_works(&limiter).await;
    let before = patient.peek(b"key").await.unwrap().remaining;
    server.stop();
    let begin = Instant::now();
    let mut tasks = JoinSet::new();
    for _ in 0..16 {
        let limiter = limiter.clone();
        tasks.spawn(async move {
            let mut answers = Answers::default();
            while begin.elapsed() < LOAD {
                let (answer, took, late) = timed(SHORT, limiter.decide(b"key", 1)).await;
                answers.add(took, late);
                let error = answer.unwrap_err();
                // At first, requests time out. If the server stays silent, the client closes the connection, and
                // waiting requests fail with `Disconnected`.
                assert!(
                    matches!(
                        error,
                        MemcachedError::Timeout { .. }
                            | MemcachedError::Disconnected { .. }
                            | MemcachedError::Unreachable { .. }
                    ),
                    "{error:?}"
                );
                sleep(Duration::from_millis(1)).await;
            }
            answers
        });
    }
    let mut answers = Answers::default();
    while let Some(more) = tasks.join_next().await {
        answers += more.unwrap();
    }
    let waited = answers.took.iter().filter(|took| **took >= SHORT).count();
    eprintln!("{} checks of a suspended server, {waited} of which timed out", answers.took.len());
    assert!(waited >= 16, "fewer than 16 requests waited for the whole timeout");
    server.resume();
    let sent_after = until_it_works(&limiter).await;
    // Each request without an answer may have been counted, but at most once.
    let left = patient.peek(b"key").await.unwrap().remaining;
    let most = (sent_before - 1) + answers.took.len() as u64 + sent_after;
    assert!(left < before && left >= before - most, "{left} of {before}");
    answers
}

#[tokio::test]
async fn connection_survives_a_short_pause_of_the_server() {
    // Pause the server for about one timeout; the client would only disconnect after three. A long timeout gives a busy
    // machine enough time to resume the server.
    const TIMEOUT: Duration = Duration::from_secs(1);
    let server = start();
    let limiter = builder("api", QUOTA, &server).timeout(TIMEOUT).build().unwrap();
    until_it_works(&limiter).await;
    let connections = || {
        let stats = raw(&server, "stats");
        let line = stats.lines().find_map(|line| line.strip_prefix("STAT total_connections ")).unwrap();
        line.parse::<u32>().unwrap()
    };
    let before = connections();
    server.stop();
    let error = limiter.decide(b"key", 1).await.unwrap_err();
    assert!(matches!(error, MemcachedError::Timeout { timeout: TIMEOUT, .. }), "{error:?}");
    server.resume();
    // One answer was late. The next callers still get their own answers, not the late one.
    until_it_works(&limiter).await;
    assert!(limiter.decide(b"key", 1).await.unwrap().allowed);
    // The limiter did not reconnect: the one extra connection is the test's own `stats` query.
    assert_eq!(connections(), before + 1);
}

#[tokio::test]
async fn dropped_call_shows_a_silent_connection() {
    let server = start();
    let limiter = builder("api", QUOTA, &server).timeout(SHORT).build().unwrap();
    until_it_works(&limiter).await;
    let log = peerlimit_testkit::log::Log::default();
    let _capture = log.capture_thread();
    server.stop();
    eventually("the warning", async || {
        let _left = tokio::time::timeout(SHORT / 10, limiter.decide(b"key", 1)).await;
        log.text().contains("replacing the connection")
    })
    .await;
    server.resume();
    until_it_works(&limiter).await;
}

#[tokio::test]
async fn connection_closes_when_the_last_limiter_is_dropped() {
    let server = start();
    let now = || {
        let stats = raw(&server, "stats");
        stats.lines().find_map(|line| line.strip_prefix("STAT curr_connections ")).unwrap().parse::<u32>().unwrap()
    };
    // Take the minimum of 20 samples, because the server may still count a connection that was just closed.
    let current = || (0..20).map(|_| now()).min().unwrap();
    let before = current();
    let limiter = limiter("api", QUOTA, &server);
    let clone = limiter.scope("other", QUOTA).unwrap();
    until_it_works(&limiter).await;
    drop(limiter);
    assert!(clone.decide(b"key", 1).await.is_ok());
    assert_eq!(current(), before + 1);
    drop(clone);
    let begin = Instant::now();
    while current() != before {
        assert!(begin.elapsed() < TIMEOUT, "{} connections, {before} before", current());
        sleep(Duration::from_millis(5)).await;
    }
}

#[test]
fn error_for_an_address_does_not_reveal_its_password() {
    for server in ["memcached://user:hunter2@cache:11211", "hunter2@cache:11211"] {
        let error = FixedWindow::builder("a", Quota::per_minute(1)).server(server).build().unwrap_err();
        assert_eq!(error.field, "server");
        assert!(!format!("{error:?}").contains("hunter2"), "{error}");
    }
}
