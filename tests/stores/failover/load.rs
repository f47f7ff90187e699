//! Tests failover with a real Redis server that is suspended or killed under load.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use peerlimit::{
    Limiter, Quota, RateLimiter, StaticDiscoverer,
    stores::{
        failover::{Failover, State},
        redis::RedisLimiter,
    },
};
use peerlimit_testkit::servers::Server;
use tokio::{
    task::{JoinSet, block_in_place},
    time::{MissedTickBehavior, interval, sleep},
};

use crate::{
    punctual::{self, Answers, timed},
    redis::support,
};

const QUOTA: Quota = Quota::per_second(100).burst(50);
const TIMEOUT: Duration = Duration::from_millis(50);

/// Returns a token bucket on the server. The Redis client has a longer timeout than the failover, so the failover's
/// timeout applies.
fn bucket(server: &Server) -> RedisLimiter {
    let store_timeout = TIMEOUT * 4;
    let redis = support::builder(server).timeout(store_timeout).build().unwrap();
    redis.token_bucket("store", QUOTA)
}

#[tokio::test]
async fn suspended_server_delays_callers_only_briefly() {
    punctual::in_time(async || stopped_under_load(Duration::from_secs(1), Duration::from_secs(3)).await).await;
}

#[tokio::test]
#[ignore = "takes half a minute: the test above with the default cool-off"]
async fn long_outage_delays_callers_only_briefly() {
    punctual::in_time(async || stopped_under_load(Duration::from_secs(5), Duration::from_secs(12)).await).await;
}

/// Suspends Redis under load, and returns the response times, grouped by second of the outage. An extra, final group
/// holds only the calls that waited for Redis.
async fn stopped_under_load(cool_off: Duration, outage: Duration) -> Vec<Answers> {
    let server = support::start();
    let opened = Arc::new(Mutex::new(Vec::new()));
    let opening = Arc::clone(&opened);
    let failover = Failover::builder(bucket(&server), Limiter::local(QUOTA))
        .timeout(TIMEOUT)
        .cool_off(cool_off)
        .on_state_change(move |_, to| {
            if to == State::Open {
                opening.lock().unwrap().push(Instant::now());
            }
        })
        .build()
        .unwrap();
    // Wait until the primary is connected and has loaded its script.
    while failover.decide(b"first", 1).await.unwrap().policy != "store" {
        sleep(Duration::from_millis(10)).await;
    }
    let answers = Arc::new(Mutex::new(Vec::new()));
    let mut callers = JoinSet::new();
    for caller in 0..32_u64 {
        let (failover, answers) = (failover.clone(), Arc::clone(&answers));
        callers.spawn(async move {
            loop {
                let asked = Instant::now();
                let (decision, took, late) = timed(TIMEOUT, failover.decide(&caller.to_le_bytes(), 1)).await;
                // A panic here fails the test, which later checks that every task is still running.
                let _decision = decision.unwrap();
                answers.lock().unwrap().push((asked, took, late));
                sleep(Duration::from_millis(2)).await;
            }
        });
    }
    // On a busy host, timeouts may already have opened the breaker. Wait until the breaker is closed.
    let is_warm = async || failover.stats().by_primary > 100 && failover.state() == State::Closed;
    support::eventually("Redis decides", is_warm).await;
    let by_primary = failover.stats().by_primary;
    server.stop();
    let stopped = Instant::now();
    sleep(outage).await;
    assert_ne!(failover.state(), State::Closed);
    let to_open = *opened.lock().unwrap().iter().find(|opened| **opened >= stopped).unwrap() - stopped;
    server.resume();
    let back = Instant::now();
    while failover.state() != State::Closed {
        assert!(
            back.elapsed() < cool_off + Duration::from_secs(20),
            "{:?} after its recovery, the primary is still not used",
            back.elapsed()
        );
        sleep(Duration::from_millis(1)).await;
    }
    let to_close = back.elapsed();
    sleep(Duration::from_millis(500)).await;
    assert!(callers.try_join_next().is_none(), "a caller got an error");
    callers.shutdown().await;
    let stats = failover.stats();
    eprintln!("open after {to_open:?}, back after {to_close:?}, {stats:?}");
    assert!(stats.by_primary > by_primary, "Redis must decide outside the outage");
    assert_eq!(stats.unanswered, 0);
    let mut seconds: Vec<_> = (0..outage.as_secs()).map(|_| Answers::default()).collect();
    let mut waited = Answers::default();
    for &(asked, took, late) in answers.lock().unwrap().iter() {
        let second = asked.checked_duration_since(stopped).and_then(|since| seconds.get_mut(since.as_secs() as usize));
        if let Some(second) = second {
            second.add(took, late);
            // Also track the slow calls separately: they are too rare to show in the overall percentile.
            if took >= TIMEOUT / 2 {
                waited.add(took, late);
            }
        }
    }
    seconds.push(waited);
    seconds
}

/// Starts replicas that gossip. The first replica starts the cluster, and the others join it.
async fn cluster(count: usize) -> Vec<Limiter> {
    let mut nodes: Vec<Limiter> = Vec::new();
    for index in 0..count {
        let seeds: Vec<_> = nodes.first().and_then(Limiter::local_addr).iter().map(ToString::to_string).collect();
        let node = Limiter::builder(QUOTA)
            .node(format!("replica-{index}"))
            .bind("127.0.0.1:0".parse().unwrap())
            .discover(StaticDiscoverer::new(seeds))
            .discover_interval(Duration::from_millis(500))
            .start();
        nodes.push(node.await.unwrap());
    }
    let begin = Instant::now();
    while nodes.iter().any(|node| node.members().len() < count) {
        assert!(begin.elapsed() < Duration::from_secs(20), "the replicas do not see each other");
        sleep(Duration::from_millis(20)).await;
    }
    nodes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_keep_to_the_quota_while_redis_restarts() {
    kill_and_restart(Duration::from_secs(3), Duration::from_secs(1)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes half a minute: the test above with longer phases and the default cool-off"]
async fn replicas_keep_to_the_quota_if_redis_is_down_for_10_seconds() {
    kill_and_restart(Duration::from_secs(10), Duration::from_secs(5)).await;
}

/// Sends ten times the quota during three phases: server up, down, and up again. A phase takes at least `part`.
async fn kill_and_restart(part: Duration, cool_off: Duration) {
    let mut server = support::start();
    let nodes = cluster(3).await;
    let replicas: Vec<_> = nodes
        .iter()
        .map(|node| {
            Failover::builder(bucket(&server), node.clone()).timeout(TIMEOUT).cool_off(cool_off).build().unwrap()
        })
        .collect();
    for replica in &replicas {
        while replica.decide(b"first", 1).await.unwrap().policy != "store" {
            sleep(Duration::from_millis(10)).await;
        }
    }
    // One central bucket gets the same requests, so it misses the same permits if the host sends none for a while.
    let central = Limiter::local(QUOTA);
    let admitted = Arc::new([AtomicU64::new(0), AtomicU64::new(0)]);
    let mut callers = JoinSet::new();
    for replica in &replicas {
        let (replica, central, admitted) = (replica.clone(), central.clone(), Arc::clone(&admitted));
        callers.spawn(async move {
            let mut tick = interval(Duration::from_millis(3));
            tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
            loop {
                tick.tick().await;
                admitted[0].fetch_add(replica.decide(b"hot", 1).await.unwrap().allowed.into(), Relaxed);
                admitted[1].fetch_add(central.allow("hot").into(), Relaxed);
            }
        });
    }
    // A phase lasts until the central bucket has admitted the permits of its time.
    let phase = async || {
        let end = admitted[1].load(Relaxed) + part.as_secs() * QUOTA.count();
        support::eventually("the end of the phase", async || admitted[1].load(Relaxed) >= end).await;
    };
    phase().await;
    block_in_place(|| server.kill());
    phase().await;
    assert!(replicas.iter().all(|replica| replica.state() != State::Closed));
    let by_primary: Vec<_> = replicas.iter().map(|replica| replica.stats().by_primary).collect();
    block_in_place(|| server.restart());
    phase().await;
    for (replica, by_primary) in replicas.iter().zip(by_primary) {
        support::eventually("Redis decides again", async || replica.stats().by_primary > by_primary + 100).await;
        assert_eq!(replica.stats().unanswered, 0);
    }
    assert!(callers.try_join_next().is_none(), "a caller got an error");
    callers.shutdown().await;

    let [by_replicas, by_central] = admitted.each_ref().map(|count| count.load(Relaxed));
    let ratio = by_replicas as f64 / by_central as f64;
    eprintln!("admitted {by_replicas}, {ratio:.4} of one central bucket");
    assert!((0.95..=1.05).contains(&ratio), "{by_replicas} admitted, but {by_central} by one central bucket");
    for node in nodes {
        node.close().await;
    }
}
