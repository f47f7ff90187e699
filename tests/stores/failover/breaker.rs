//! Tests of the breaker: which limiter decides, how long callers wait, and when the breaker changes its state. The
//! tests run in virtual time.

use std::{
    error::Error as _,
    sync::Arc,
    task::{Context, Waker},
    time::Duration,
};

use peerlimit::{
    Limiter, Op, Quota, RateLimiter,
    stores::failover::{Builder, Failover, FailoverError, Failure, State},
};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use super::scripted::{COOL_OFF, FAILS, Mode, Scripted, StoreUnavailable, WORKS, clock, pair};

const QUOTA: Quota = Quota::per_hour(100_000);
const TIMEOUT: Duration = Duration::from_millis(50);

fn builder() -> (Scripted, Builder<Scripted, Limiter>) {
    let clock = clock();
    let (store, local) = pair(QUOTA, &clock);
    (store.clone(), Failover::builder(store, local).clock(clock))
}

fn failover() -> (Scripted, Failover<Scripted, Limiter>) {
    let (store, builder) = builder();
    (store, builder.build().unwrap())
}

/// Sends requests until the breaker opens.
async fn open(failover: &Failover<Scripted, Limiter>) {
    for _ in 0..5 {
        assert!(failover.decide(b"opens", 1).await.unwrap().allowed);
    }
    assert_eq!(failover.state(), State::Open);
}

#[tokio::test(start_paused = true)]
async fn primary_decides_while_it_works() {
    let (store, failover) = failover();
    for left in (0..10).rev() {
        let decision = failover.decide(b"user", 10_000).await.unwrap();
        assert_eq!((decision.allowed, decision.policy, decision.remaining), (true, "store", left * 10_000));
    }
    assert!(!failover.decide(b"user", 1).await.unwrap().allowed, "a refusal is not a failure");
    assert_eq!((failover.state(), failover.policy().name, failover.stats().by_primary), (State::Closed, "store", 11));
    assert_eq!(store.asked().len(), 11);
}

#[tokio::test(start_paused = true)]
async fn fallback_hides_errors_of_the_primary() {
    let (store, failover) = failover();
    store.set(FAILS);
    for _ in 0..1_000 {
        let decision = failover.decide(b"user", 1).await.unwrap();
        assert_eq!((decision.allowed, decision.policy), (true, ""));
        assert!(failover.peek(b"user").await.unwrap().allowed);
        let _charged = failover.charge(b"user", 1).await.unwrap();
        let _refunded = failover.refund(b"user", 1).await.unwrap();
    }
    let stats = failover.stats();
    assert_eq!((failover.state(), stats.openings, stats.by_primary, stats.unanswered), (State::Open, 1, 0, 0));
    assert_eq!((store.asked().len(), stats.by_fallback), (5, 4_000));
    assert_eq!(failover.policy().name, "", "the fallback decides now");
}

/// The primary never answers, as if its server was suspended or its packets were lost.
#[tokio::test(start_paused = true)]
async fn hanging_primary_delays_callers_by_one_timeout() {
    let (store, failover) = failover();
    store.set(Mode::Hangs);
    for call in 0..1_000 {
        let begin = Instant::now();
        assert!(failover.decide(b"user", 1).await.unwrap().allowed);
        let waited = begin.elapsed();
        // The first five callers wait for the timeout, which may fire up to one millisecond late. Then the breaker
        // opens, and later callers do not wait.
        let most = if call < 5 { TIMEOUT + Duration::from_millis(1) } else { Duration::ZERO };
        assert!(waited <= most, "call {call} waited {waited:?}");
    }
    assert_eq!((failover.state(), failover.stats().openings), (State::Open, 1));
    assert_eq!(store.asked().len(), 5);
}

#[tokio::test(start_paused = true)]
async fn concurrent_timeouts_open_the_breaker_once() {
    let (store, failover) = failover();
    store.set(Mode::Hangs);
    let begin = Instant::now();
    let mut calls = JoinSet::new();
    for _ in 0..500 {
        calls.spawn(failover.decide(b"user", 1));
    }
    while let Some(answer) = calls.join_next().await {
        assert!(answer.unwrap().unwrap().allowed);
    }
    assert!(begin.elapsed() <= TIMEOUT + Duration::from_millis(1));
    assert_eq!((failover.state(), failover.stats().openings), (State::Open, 1));
}

#[tokio::test(start_paused = true)]
async fn slow_answer_within_the_timeout_is_used() {
    let (store, failover) = failover();
    store.set(Mode::After(TIMEOUT - Duration::from_millis(5)));
    for _ in 0..20 {
        assert_eq!(failover.decide(b"user", 1).await.unwrap().policy, "store");
    }
    store.set(Mode::After(TIMEOUT * 2));
    assert_eq!(failover.decide(b"user", 1).await.unwrap().policy, "");
    assert_eq!(failover.state(), State::Closed);
}

#[tokio::test(start_paused = true)]
async fn breaker_closes_soon_after_the_primary_recovers() {
    let (store, failover) = failover();
    store.set(Mode::Hangs);
    open(&failover).await;
    let began = Instant::now();
    let (load, end) = (failover.clone(), began + Duration::from_secs(60));
    store.max_in_flight();
    store.asked();
    let mut callers = JoinSet::new();
    for _ in 0..50 {
        let failover = load.clone();
        callers.spawn(async move {
            while Instant::now() < end && failover.state() != State::Closed {
                assert!(failover.decide(b"user", 0).await.unwrap().allowed);
                sleep(Duration::from_millis(3)).await;
            }
        });
    }
    sleep(Duration::from_millis(12_345)).await;
    assert_eq!(store.max_in_flight(), 1, "one probe at a time while the primary hangs");
    let probes = store.asked().len();
    assert!((2..=3).contains(&probes), "{probes} probes in twelve seconds");
    store.set(WORKS);
    let back = Instant::now();
    while failover.state() != State::Closed {
        let waited = back.elapsed();
        assert!(waited <= Duration::from_secs(6), "the primary is still not used {waited:?} after its recovery");
        sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(store.max_in_flight(), 1, "one probe at a time while the primary recovers");
    callers.join_all().await;
    assert_eq!(failover.stats().openings, 1);
    assert_eq!(failover.decide(b"other", 1).await.unwrap().policy, "store");
}

/// Sends 20 concurrent requests for one key, and returns how many have passed.
async fn burst(failover: &Failover<Scripted, Limiter>, key: &str) -> usize {
    let callers: JoinSet<_> = (0..20).map(|_| failover.decide(key.as_bytes(), 1_000)).collect();
    callers.join_all().await.into_iter().filter(|answer| answer.as_ref().unwrap().allowed).count()
}

#[tokio::test(start_paused = true)]
async fn primary_decides_on_a_burst_long_after_an_outage() {
    for probes in 0..3 {
        let (store, failover) = failover();
        store.set(Mode::Hangs);
        open(&failover).await;
        store.set(WORKS);
        sleep(Duration::from_secs(8)).await;
        for _ in 0..probes {
            assert_eq!(failover.decide(b"bob", 1).await.unwrap().policy, "store");
        }
        sleep(Duration::from_secs(8)).await;
        assert!(store.limiter().check_n("ann", 97_000).allowed);
        assert_eq!((burst(&failover, "ann").await, failover.state()), (3, State::Closed), "after {probes} probes");
    }
}

#[tokio::test(start_paused = true)]
async fn one_failure_renews_a_forgotten_outage() {
    let (store, failover) = failover();
    store.set(Mode::Hangs);
    open(&failover).await;
    sleep(Duration::from_secs(16)).await;
    store.asked();
    assert!(failover.decide(b"bob", 1).await.unwrap().allowed);
    assert_eq!((failover.state(), failover.stats().openings), (State::Open, 1));
    sleep(Duration::from_secs(6)).await;
    assert_eq!((burst(&failover, "ann").await, store.asked().len()), (20, 2));
}

#[tokio::test(start_paused = true)]
async fn outage_is_not_forgotten_while_callers_drop_their_probes() {
    let (store, failover) = failover();
    store.set(Mode::Hangs);
    open(&failover).await;
    for _ in 0..3 {
        sleep(Duration::from_secs(6)).await;
        timeout(TIMEOUT / 2, failover.decide(b"bob", 1)).await.unwrap_err();
    }
    store.asked();
    assert_eq!((burst(&failover, "ann").await, store.asked().len()), (20, 1));
}

#[tokio::test(start_paused = true)]
async fn hanging_probe_only_delays_its_own_caller() {
    let (store, failover) = failover();
    store.set(Mode::Hangs);
    open(&failover).await;
    sleep(COOL_OFF).await;
    let begin = Instant::now();
    let probe = tokio::spawn(failover.decide(b"user", 1));
    tokio::task::yield_now().await;
    assert_eq!(failover.state(), State::HalfOpen);
    for _ in 0..100 {
        assert!(failover.decide(b"user", 1).await.unwrap().allowed);
    }
    assert_eq!(begin.elapsed(), Duration::ZERO);
    assert_eq!(probe.await.unwrap().unwrap().policy, "", "the fallback decides after the probe has timed out");
    assert!(begin.elapsed() <= TIMEOUT + Duration::from_millis(1));
    assert_eq!(failover.state(), State::Open);
}

#[tokio::test(start_paused = true)]
async fn dropped_probe_does_not_block_the_next_probe() {
    let (store, failover) = failover();
    store.set(Mode::Hangs);
    open(&failover).await;
    sleep(COOL_OFF).await;
    for _ in 0..10 {
        timeout(Duration::from_millis(5), failover.decide(b"user", 1)).await.unwrap_err();
        // Drop a call that was never polled.
        drop(failover.decide(b"user", 1));
    }
    assert_eq!(failover.state(), State::HalfOpen);
    // If a caller keeps a probe but stops polling it, the probe expires. Another call can then probe the primary.
    let mut forgotten = failover.decide(b"user", 1);
    assert!(forgotten.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    store.set(WORKS);
    sleep(TIMEOUT * 3).await;
    for _ in 0..3 {
        assert!(failover.decide(b"user", 1).await.unwrap().allowed);
    }
    assert_eq!(failover.state(), State::Closed);
    drop(forgotten);
    assert_eq!(failover.state(), State::Closed);
}

#[tokio::test(start_paused = true)]
async fn dropped_call_consumes_nothing() {
    let (store, failover) = failover();
    store.set(Mode::After(Duration::from_millis(20)));
    for _ in 0..100 {
        timeout(Duration::from_millis(5), failover.decide(b"user", 1)).await.unwrap_err();
    }
    assert_eq!(store.max_in_flight(), 1);
    assert_eq!(store.limiter().peek("user").remaining, 100_000);
    assert_eq!(failover.fallback().peek("user").remaining, 100_000);
    let stats = failover.stats();
    assert_eq!((failover.state(), stats.by_primary + stats.by_fallback), (State::Closed, 0));
}

#[tokio::test(start_paused = true)]
async fn fallback_answers_immediately_while_the_breaker_is_open() {
    let (store, failover) = failover();
    let decide_now = |key: &[u8]| failover.call_now(Op::Decide { keep: 0 }, key, 1);
    assert!(decide_now(b"user").is_none(), "the primary has to be awaited");
    store.set(FAILS);
    open(&failover).await;
    store.asked();
    assert!(decide_now(b"user").unwrap().unwrap().allowed);
    assert_eq!(failover.fallback().peek("user").remaining, 99_999);
    sleep(COOL_OFF).await;
    let by_fallback = failover.stats().by_fallback;
    assert!(decide_now(b"other").is_none(), "the next call has to probe");
    assert_eq!((store.asked().len(), failover.stats().by_fallback), (0, by_fallback));
    assert_eq!(failover.fallback().peek("other").remaining, 100_000, "nothing was consumed");
}

#[tokio::test(start_paused = true)]
async fn failure_of_both_limiters_is_a_typed_error() {
    let clock = clock();
    let ((first, _), (second, _)) = (pair(QUOTA, &clock), pair(QUOTA, &clock));
    let failover = Failover::builder(first.clone(), second.clone()).clock(clock).build().unwrap();
    first.set(FAILS);
    second.set(Mode::Hangs);
    let begin = Instant::now();
    let error = failover.decide(b"user", 1).await.unwrap_err();
    assert!(begin.elapsed() <= TIMEOUT + Duration::from_millis(1), "{:?}", begin.elapsed());
    let (primary, fallback) = (Failure::Error(StoreUnavailable), Failure::TimedOut(TIMEOUT));
    assert_eq!(error, FailoverError::Both { primary, fallback });
    assert_eq!(
        error.to_string(),
        "the primary failed: the store is unavailable; the fallback failed: no answer within 50ms"
    );
    assert_eq!(error.source().unwrap().to_string(), "the store is unavailable");
    second.set(FAILS);
    while failover.state() != State::Open {
        failover.decide(b"user", 1).await.unwrap_err();
    }
    let error = failover.decide(b"user", 1).await.unwrap_err();
    assert_eq!(error, FailoverError::Fallback { fallback: Failure::Error(StoreUnavailable) });
    assert_eq!(failover.stats().unanswered, 6);
}

#[tokio::test(start_paused = true)]
async fn failover_can_be_the_fallback_of_another_failover() {
    let clock = clock();
    let (first, _) = pair(QUOTA, &clock);
    let (second, local) = pair(QUOTA, &clock);
    let inner = Failover::builder(second.clone(), local).clock(clock.clone()).build().unwrap();
    let failover = Failover::builder(first.clone(), inner).clock(clock).build().unwrap();
    assert_eq!(failover.decide(b"user", 1).await.unwrap().remaining, 99_999);
    // The first call reaches the fallback in the background.
    sleep(Duration::from_millis(5)).await;
    first.set(FAILS);
    assert_eq!(failover.decide(b"user", 2).await.unwrap().remaining, 99_997);
    second.set(FAILS);
    let decision = failover.decide(b"user", 1).await.unwrap();
    assert_eq!((decision.policy, decision.remaining), ("", 99_996));
}

#[tokio::test]
async fn settings_out_of_range_are_rejected() {
    let builder = || Failover::builder(Limiter::local(QUOTA), Limiter::local(QUOTA));
    for (built, expected) in [
        (builder().timeout(Duration::ZERO).build(), "timeout is 0ns, must be from 1ms to 3600s"),
        (builder().cool_off(Duration::MAX).build(), "cool_off is 18446744073709551615.999999999s, must be from"),
    ] {
        let error = built.unwrap_err().to_string();
        assert!(error.starts_with(expected), "{error}");
    }
}

/// The primary fails in different ways, while callers on many threads send requests. Some callers give up early. All
/// other calls must complete without an error.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_callers_get_no_errors_if_the_primary_fails() {
    let quota = Quota::per_second(1_000_000);
    let store = Scripted::new(Limiter::local(quota));
    let failover = Failover::builder(store.clone(), Limiter::local(quota))
        .timeout(Duration::from_millis(2))
        .cool_off(Duration::from_millis(10))
        .build()
        .unwrap();
    let (mut callers, begin) = (JoinSet::new(), Instant::now());
    for caller in 0..64_u64 {
        let failover = failover.clone();
        callers.spawn(async move {
            for call in 0.. {
                // A slow host may need more calls until the breaker has been in each state.
                if call >= 200 {
                    let stats = failover.stats();
                    if stats.openings > 0 && stats.by_primary > 0 && stats.by_fallback > 0 {
                        break;
                    }
                    assert!(begin.elapsed() < Duration::from_secs(60), "{stats:?}");
                    sleep(Duration::from_millis(1)).await;
                }
                let key = (call % 7_u64).to_le_bytes();
                if (caller + call) % 5 == 0 {
                    let _dropped = timeout(Duration::from_micros(300), failover.decide(&key, 1)).await;
                } else {
                    assert!(failover.decide(&key, 1).await.unwrap().allowed);
                }
            }
        });
    }
    let modes = Arc::new([WORKS, FAILS, Mode::Hangs, Mode::After(Duration::ZERO), Mode::Mute]);
    let switching = tokio::spawn(async move {
        for mode in modes.iter().cycle() {
            store.set(*mode);
            sleep(Duration::from_millis(15)).await;
        }
    });
    callers.join_all().await;
    switching.abort();
    assert_eq!(failover.stats().unanswered, 0);
}
