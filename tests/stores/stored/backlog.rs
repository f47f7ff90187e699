//! The bounds of the work that completes failed calls.
//!
//! Two ignored tests measure a long outage. A scope with `OnTimeout::Refuse` gets 2,000 calls a second, a fifth of them
//! refunds, while Redis is suspended for a minute. The build is not optimised, and other programs share the two cores.
//!
//! | suspended | growth of resident memory | requests pass after the return |
//! |---|--:|--:|
//! | a single server | 37 MiB | 0.2 s |
//! | one of three masters of a Redis Cluster, which gets all calls | 37 MiB | 0.1 s |

use std::time::{Duration, Instant};

use peerlimit::{OnTimeout, RateLimiter as _, stores::redis::Redis};
use peerlimit_testkit::{
    log::Log,
    process::{in_own_process_on, resident},
    servers::Server,
};
use tokio::{
    runtime,
    task::JoinSet,
    time::{interval, sleep},
};

use crate::redis::{cluster, member::ON_LAST, support};

use super::{impatient, monthly, stored, tasks, used};

#[test]
fn full_backlog_and_the_end_of_the_runtime_are_logged() {
    let server = support::start();
    let log = Log::default();
    let _capture = log.capture_thread();
    let handle = stored(&support::redis_at(&server), monthly(100)).on_timeout(OnTimeout::Refuse);
    runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        assert_eq!(used(&handle, "ann").await, 0);
        server.stop();
        tokio::time::pause();
        let callers: JoinSet<_> = (0..10_007).map(|_| impatient(&handle).decide(b"ann", 2)).collect();
        callers.join_all().await;
        sleep(Duration::from_secs(6)).await;
        assert!(log.take().contains("calls=7 unrefunded_permits=14 "));
    });
    let text = log.take();
    assert!(text.lines().count() == 1 && text.contains("calls=10000 "), "{} lines", text.lines().count());
}

#[tokio::test]
async fn calls_are_given_up_after_two_minutes() {
    let server = support::start();
    let log = Log::default();
    let _capture = log.capture_thread();
    let handle = stored(&support::redis_at(&server), monthly(100)).on_timeout(OnTimeout::Refuse);
    assert_eq!(used(&handle, "ann").await, 0);
    server.stop();
    tokio::time::pause();
    let handle = impatient(&handle);
    let _answers = tokio::join!(handle.check_n("ann", 2), handle.refund(b"ann", 30), handle.charge(b"ann", 7));
    sleep(Duration::from_secs(119)).await;
    assert!(!log.take().contains("gave up"));
    sleep(Duration::from_secs(8)).await;
    assert!(log.take().contains("calls=3 unrefunded_permits=32 uncharged_permits=7"));
}

/// Sends 2,000 calls a second through a minute in which `server` is suspended. Every fifth call is a refund.
/// In a cluster, all calls are for the last master.
async fn minute_without(server: &Server, redis: &Redis) {
    let handle = stored(redis, monthly(1_000_000)).on_timeout(OnTimeout::Refuse);
    let all_keys_pass = async || {
        let callers: JoinSet<_> = (0..20).map(|key| handle.decide(&[key], 1)).collect();
        callers.join_all().await.iter().all(|answer| answer.unwrap().allowed)
    };
    support::eventually("the connection", all_keys_pass).await;
    let before = resident();
    let mut most_bytes = 0;
    let mut most_tasks = 0;
    let mut callers = JoinSet::new();
    let mut ticks = interval(Duration::from_millis(10));
    let key = ON_LAST.as_bytes();
    server.stop();
    for _ in 0..6_000 {
        ticks.tick().await;
        for call in 0..20 {
            callers.spawn(if call % 5 == 0 { handle.refund(key, 1) } else { handle.decide(key, 1) });
        }
        while callers.try_join_next().is_some() {}
        most_tasks = most_tasks.max(tasks().saturating_sub(callers.len()));
        most_bytes = most_bytes.max(resident().saturating_sub(before));
    }
    server.resume();
    let returned = Instant::now();
    support::eventually("admissions", all_keys_pass).await;
    println!("{most_tasks} tasks, {} MiB, requests pass after {:?}", most_bytes >> 20, returned.elapsed());
    // Attempts to connect are tasks too.
    assert!(most_tasks < 10_200 && most_bytes < 64 << 20);
}

#[test]
#[ignore = "takes a minute, and needs Linux"]
fn minute_without_redis_stays_within_the_sizing_rule() {
    in_own_process_on(runtime::Builder::new_current_thread(), async {
        let server = support::start();
        minute_without(&server, &support::builder(&server).build().unwrap()).await;
    });
}

#[test]
#[ignore = "takes a minute, and needs Linux"]
fn minute_without_one_master_stays_within_the_sizing_rule() {
    in_own_process_on(runtime::Builder::new_current_thread(), async {
        let servers = cluster::start_with(&["--cluster-require-full-coverage", "no"]).await;
        minute_without(&servers[2], &Redis::cluster([support::url(&servers[0])]).build().unwrap()).await;
    });
}
