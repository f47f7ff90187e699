//! Tests of failures: flushed scripts, dead or hanging servers, cancelled calls, and stopped runtimes.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Waker},
    time::{Duration, Instant},
};

use peerlimit::{
    Quota, RateLimiter as _,
    stores::redis::{Redis, RedisError},
};
use peerlimit_testkit::ports::free_port;
use tokio::{runtime::Runtime, task::JoinSet};

use super::{
    load::{AMPLE, Load},
    support::{self, Raw},
};

use crate::{
    conformance::Answers as _,
    punctual::{self, Answers, timed},
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flushing_scripts_under_load_causes_no_error() {
    let server = support::start();
    let (redis, mut raw) = (support::redis_at(&server), Raw::connect(&server).await);
    let load = Load::start(&redis);
    for _ in 0..300 {
        let _flushed: String = raw.ask("SCRIPT FLUSH").await;
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    load.wait_for_decisions().await;
    support::eventually("500 decisions", async || load.decided() > 500).await;
    let (decided, errors) = load.stop().await;
    assert!(errors.is_empty(), "{decided} decided, {errors:?}");
    let stats: String = raw.ask("INFO commandstats").await;
    let calls = stats.lines().find(|line| line.starts_with("cmdstat_eval:")).expect("scripts were sent again");
    assert!(!calls.contains("calls=1,") && !calls.contains("calls=2,"), "{calls}");
}

#[tokio::test]
async fn resending_a_script_does_not_charge_twice() {
    let server = support::start();
    let (redis, mut raw) = (support::redis_at(&server), Raw::connect(&server).await);
    let (log, bucket) = (redis.sliding_log("a", Quota::per_hour(50)), redis.token_bucket("a", Quota::per_hour(50)));
    for left in (0..50).rev() {
        let _flushed: String = raw.ask("SCRIPT FLUSH").await;
        assert_eq!(log.decided(b"k", 1).await.remaining, left);
        assert_eq!(bucket.decided(b"k", 1).await.remaining, left);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_restart_under_load_causes_no_error() {
    let mut server = support::start();
    let redis = support::redis_at(&server);
    let load = Load::start(&redis);
    load.wait_for_decisions().await;
    for _ in 0..3 {
        server.kill();
        server.restart();
        load.wait_for_decisions().await;
    }
    let (_, errors) = load.stop().await;
    assert!(errors.is_empty(), "{errors:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_fail_fast_while_the_server_is_unreachable() {
    let mut server = support::start();
    let redis = support::builder(&server).timeout(Duration::from_millis(200)).build().unwrap();
    let bucket = redis.token_bucket("a", AMPLE);
    support::until_it_works(&bucket).await;
    server.kill();
    // Requests fail immediately while the client is waiting to reconnect.
    let (killed, mut immediately) = (Instant::now(), 0);
    while immediately < 20 {
        assert!(killed.elapsed() < Duration::from_secs(20), "only {immediately} requests failed without waiting");
        let mut asked = bucket.decide(b"k", 1);
        let first_poll = tokio::time::timeout(Duration::ZERO, &mut asked).await;
        immediately += u32::from(first_poll.is_ok());
        let answer = match first_poll {
            Ok(answer) => answer,
            Err(_) => asked.await,
        };
        let error = answer.unwrap_err();
        assert!(matches!(error, RedisError::Unavailable { .. } | RedisError::Timeout { .. }), "{error:?}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    server.restart();
    support::until_it_works(&bucket).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_reconnects_with_growing_pauses_under_load() {
    // This server counts connections, and closes each one immediately.
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("redis://{}/", listener.local_addr().unwrap());
    let attempts = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&attempts);
    let server = tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            counted.fetch_add(1, Relaxed);
            drop(stream);
        }
    });
    let redis = Redis::builder(url).build().unwrap();
    let (begin, load) = (Instant::now(), Load::start(&redis));
    tokio::time::sleep(Duration::from_secs(2)).await;
    support::eventually("attempts and errors", async || attempts.load(Relaxed) >= 3 && load.failed() > 100).await;
    let (decided, _) = load.stop().await;
    server.abort();
    // Expect at most 7 quick attempts. After those, the backoff allows only one attempt every 250 ms.
    let (attempts, most) = (attempts.load(Relaxed), 7 + begin.elapsed().as_millis() as u64 / 250);
    assert!(attempts <= most, "{attempts} attempts, at most {most} expected");
    assert_eq!(decided, 0);
}

#[tokio::test]
async fn decision_returns_in_time_if_the_server_is_suspended() {
    punctual::in_time(async || vec![while_stopped().await]).await;
}

/// Measures the response times of a sliding log and a token bucket while the server is suspended.
async fn while_stopped() -> Answers {
    const LOAD: Duration = Duration::from_secs(3);
    const TIMEOUT: Duration = Duration::from_millis(50);
    let server = support::start();
    let redis = support::builder(&server).timeout(TIMEOUT).build().unwrap();
    let (log, bucket) = (redis.sliding_log("a", AMPLE), redis.token_bucket("a", AMPLE));
    while redis.ping().await.is_err() {}
    server.stop();
    let begin = Instant::now();
    let mut callers = JoinSet::new();
    for _ in 0..8 {
        let (log, bucket) = (log.clone(), bucket.clone());
        callers.spawn(async move {
            let (mut answers, mut timeouts) = (Answers::default(), 0);
            while begin.elapsed() < LOAD || timeouts <= 10 {
                assert!(begin.elapsed() < Duration::from_secs(60), "only {timeouts} requests timed out");
                let asked = tokio::join!(timed(TIMEOUT, log.decide(b"k", 1)), timed(TIMEOUT, bucket.decide(b"k", 1)));
                for (answer, took, late) in [asked.0, asked.1] {
                    answers.add(took, late);
                    let error = answer.unwrap_err();
                    assert!(matches!(error, RedisError::Timeout { .. } | RedisError::Unavailable { .. }), "{error:?}");
                    timeouts += u32::from(matches!(error, RedisError::Timeout { after } if after == TIMEOUT));
                }
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            answers
        });
    }
    let mut answers = Answers::default();
    while let Some(caller) = callers.join_next().await {
        answers += caller.unwrap();
    }
    server.resume();
    support::until_it_works(&bucket).await;
    answers
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_connection_is_replaced() {
    let server = support::start();
    // A proxy that simulates dead connections. Incrementing `cut` freezes all open connections; new ones still work.
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("redis://{}/", listener.local_addr().unwrap());
    let (cut, to) = (Arc::new(AtomicU64::new(0)), server.addr());
    let generation = Arc::clone(&cut);
    let proxy = tokio::spawn(async move {
        while let Ok((mut near, _)) = listener.accept().await {
            let (to, generation) = (to.clone(), Arc::clone(&generation));
            tokio::spawn(async move {
                let mine = generation.load(Relaxed);
                let mut far = tokio::net::TcpStream::connect(to).await.unwrap();
                let dead = async {
                    while generation.load(Relaxed) == mine {
                        tokio::time::sleep(Duration::from_millis(1)).await;
                    }
                };
                tokio::select! {
                    _ = tokio::io::copy_bidirectional(&mut near, &mut far) => {}
                    () = dead => std::future::pending().await,
                }
            });
        }
    });
    let redis = Redis::builder(url).build().unwrap();
    let bucket = redis.token_bucket("a", AMPLE);
    while bucket.decide(b"k", 1).await.is_err() {}
    cut.fetch_add(1, Relaxed);
    // The proxy notices the change of `cut` a little later, so the next requests may still succeed.
    while bucket.decide(b"k", 1).await.is_ok() {}
    support::until_it_works(&bucket).await;
    proxy.abort();
}

#[tokio::test]
async fn client_connects_to_a_server_that_starts_later() {
    let port = free_port();
    let redis = Redis::builder(format!("redis://127.0.0.1:{port}/")).build().unwrap();
    let log = redis.sliding_log("a", Quota::per_hour(5));
    let error = log.decide(b"k", 1).await.unwrap_err();
    assert!(matches!(error, RedisError::Unavailable { .. } | RedisError::Timeout { .. }), "{error:?}");
    assert!(redis.ping().await.is_err() && log.reset("k").await.is_err());
    let server =
        peerlimit_testkit::servers::Server::start("redis-server", ["--port", &port.to_string(), "--save", ""], port);
    support::until_it_works(&log).await;
    drop(server);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropped_futures_do_not_affect_other_requests() {
    let server = support::start();
    let redis = support::redis_at(&server);
    let log = redis.sliding_log("a", Quota::per_hour(10_000));
    // Drop futures before they are polled, while they wait for the connection, and while they wait for the answer.
    drop(log.decide(b"k", 1));
    for micros in 0..200 {
        let asked = log.decide(b"k", 1);
        let _late = tokio::time::timeout(Duration::from_micros(micros * 5), asked).await;
    }
    let before = log.peeked(b"k", 0).await.remaining;
    assert!((10_000 - 200..=10_000).contains(&before), "{before}");
    for left in (before - 20..before).rev() {
        assert_eq!(log.decided(b"k", 1).await.remaining, left);
    }
}

/// Returns a runtime whose tasks only run during a call of `block_on`.
fn runtime() -> Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}

#[test]
fn connect_is_retried_if_its_runtime_is_dropped() {
    let server = support::start();
    let redis = support::redis_at(&server);
    let bucket = redis.token_bucket("a", Quota::per_hour(100));
    for _ in 0..3 {
        let runtime = runtime();
        runtime.block_on(async {
            let asked = bucket.decide(b"k", 1);
            let _given_up = tokio::time::timeout(Duration::ZERO, asked).await;
        });
        drop(runtime);
    }
    for _ in 0..3 {
        assert!(runtime().block_on(bucket.decided(b"k", 1)).allowed);
    }
}

#[test]
fn stalled_attempt_to_connect_does_not_block_other_runtimes() {
    let server = support::start();
    let redis = support::with_long_timeouts(support::builder(&server)).build().unwrap();
    let stalled = runtime();
    {
        // The first poll spawns the connecting task on this runtime. The task makes no progress, because nothing drives
        // the runtime.
        let _context = stalled.enter();
        let ping = pin!(redis.ping());
        assert!(ping.poll(&mut Context::from_waker(Waker::noop())).is_pending());
    }
    let running = runtime();
    running.block_on(redis.ping()).unwrap();
    // Dropping the stalled runtime does not close the connection, which belongs to the other runtime.
    drop(stalled);
    running.block_on(redis.ping()).unwrap();
}

#[test]
fn connection_is_replaced_if_its_runtime_stalls() {
    let server = support::start();
    let redis = support::builder(&server).build().unwrap();
    let (stalled, running) = (runtime(), runtime());
    while stalled.block_on(redis.ping()).is_err() {}
    // Until the connection is replaced, each ping fails after 50 ms.
    let replaced = async { while redis.ping().await.is_err() {} };
    let within = Duration::from_secs(20);
    running.block_on(async { tokio::time::timeout(within, replaced).await }).expect("the connection is replaced");
    drop(stalled);
}
