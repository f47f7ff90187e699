//! Tests of `until_ready`, in virtual time.

mod queues;
mod samples;

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use peerlimit::{Limiter, ManualClock, Quota, Scope, Wait, WaitError};
use tokio::task::{JoinSet, yield_now};

const SECOND: Duration = Duration::from_secs(1);

fn limiter(quota: Quota) -> (Limiter, ManualClock) {
    let clock = ManualClock::new();
    clock.advance(SECOND);
    (Limiter::local_with_clock(quota, clock.clone()), clock)
}

/// Runs the other tasks of this thread until they are all blocked.
async fn settle() {
    for _ in 0..50 {
        yield_now().await;
    }
}

#[tokio::test]
async fn waiter_is_admitted_as_soon_as_a_permit_is_available() {
    let (limiter, clock) = limiter(Quota::per_second(1));
    assert!(limiter.allow("key"));
    let waits = tokio::spawn({
        let limiter = limiter.clone();
        async move { limiter.until_ready("key").await }
    });
    settle().await;
    clock.advance(SECOND - Duration::from_nanos(1));
    settle().await;
    assert!(!waits.is_finished());
    clock.advance(Duration::from_nanos(1));
    waits.await.expect("no panic").expect("admitted");
    assert!(!limiter.allow("key"), "the permit was not consumed");
}

#[tokio::test]
async fn waiters_for_one_key_are_admitted_in_order() {
    let (limiter, clock) = limiter(Quota::per_second(1));
    assert!(limiter.allow("key"));
    let passed = Arc::new(Mutex::new(Vec::new()));
    let mut waiters = JoinSet::new();
    for number in 0..5 {
        let (limiter, passed) = (limiter.clone(), Arc::clone(&passed));
        waiters.spawn(async move {
            let decision = limiter.until_ready("key").await;
            passed.lock().expect("not poisoned").push(number);
            decision
        });
        settle().await;
    }
    for _ in 0..5 {
        clock.advance(SECOND);
        settle().await;
    }
    assert_eq!(*passed.lock().expect("not poisoned"), [0, 1, 2, 3, 4]);
}

#[tokio::test]
async fn small_requests_do_not_overtake_a_large_one() {
    let (limiter, clock) = limiter(Quota::per_second(1).burst(5));
    assert!(limiter.check_n("key", 5).allowed);
    let large = tokio::spawn({
        let limiter = limiter.clone();
        async move { limiter.until_ready_n("key", 5, Wait::FOREVER).await }
    });
    settle().await;
    let mut small = JoinSet::new();
    for _ in 0..5 {
        clock.advance(SECOND);
        let limiter = limiter.clone();
        small.spawn(async move { limiter.until_ready("key").await });
        settle().await;
    }
    assert!(large.is_finished());
    assert!(small.try_join_next().is_none(), "a later request was admitted first");
}

#[tokio::test]
async fn impossible_cost_fails_immediately_and_blocks_no_waiter() {
    let (limiter, clock) = limiter(Quota::per_second(1).burst(5));
    assert!(limiter.check_n("key", 5).allowed);
    let waits = tokio::spawn({
        let limiter = limiter.clone();
        async move { limiter.until_ready("key").await }
    });
    settle().await;
    let error = limiter.until_ready_n("key", 6, Wait::FOREVER).await.expect_err("more than the burst");
    assert_eq!(error, WaitError::Impossible { cost: 6, limit: 5 });
    assert_eq!(
        error.to_string(),
        "a cost of 6 can never be admitted: it exceeds the burst of 5, or the key is blocked"
    );
    clock.advance(SECOND);
    assert!(waits.await.expect("no panic").is_ok());
}

#[tokio::test]
async fn request_fails_if_its_maximum_wait_is_too_short() {
    let (limiter, clock) = limiter(Quota::per_second(1));
    assert!(limiter.allow("key"));
    // The next permit is one second away, but the caller waits at most half a second.
    let error = limiter.until_ready_n("key", 1, SECOND / 2).await.expect_err("too long");
    assert_eq!(error, WaitError::TooLong { most: SECOND / 2, retry_after: Some(SECOND) });

    let first = tokio::spawn({
        let limiter = limiter.clone();
        async move { limiter.until_ready("key").await }
    });
    settle().await;
    let second = tokio::spawn({
        let limiter = limiter.clone();
        async move { limiter.until_ready_n("key", 1, SECOND / 2).await }
    });
    settle().await;
    clock.advance(SECOND / 2);
    // The second waiter's forecast includes the permit of the first.
    let error = second.await.expect("no panic").expect_err("too long");
    assert_eq!(error, WaitError::TooLong { most: SECOND / 2, retry_after: Some(2 * SECOND) });
    clock.advance(SECOND / 2);
    assert!(first.await.expect("no panic").is_ok());
    clock.advance(SECOND);
    assert!(limiter.allow("key"), "the failed waiter consumed a permit");
}

#[tokio::test]
async fn cancelled_waiters_do_not_delay_others() {
    let (limiter, clock) = limiter(Quota::per_second(1));
    assert!(limiter.allow("key"));
    let mut cancelled = JoinSet::new();
    for _ in 0..999 {
        let limiter = limiter.clone();
        cancelled.spawn(async move { limiter.until_ready("key").await });
    }
    settle().await;
    let last = tokio::spawn({
        let limiter = limiter.clone();
        async move { limiter.until_ready("key").await }
    });
    settle().await;
    cancelled.shutdown().await;
    clock.advance(SECOND);
    assert!(last.await.expect("no panic").is_ok());
}

#[tokio::test]
async fn jitter_delays_waiters_and_never_admits_them_early() {
    let (limiter, clock) = limiter(Quota::per_second(1));
    let mut woke_late = 0;
    for key in 0..50_u32 {
        let key = key.to_le_bytes();
        assert!(limiter.allow(key));
        let waits = tokio::spawn({
            let limiter = limiter.clone();
            async move { limiter.until_ready_n(key, 1, Wait::FOREVER.jitter(SECOND)).await }
        });
        settle().await;
        clock.advance(SECOND - Duration::from_nanos(1));
        settle().await;
        assert!(!waits.is_finished(), "too early");
        clock.advance(SECOND / 2);
        settle().await;
        woke_late += u32::from(!waits.is_finished());
        clock.advance(SECOND);
        assert!(waits.await.expect("no panic").is_ok(), "too late");
    }
    assert!((5..=45).contains(&woke_late), "{woke_late} of 50 waiters were delayed by more than half of the jitter");
}

#[tokio::test]
async fn wait_including_jitter_does_not_exceed_the_maximum() {
    let (limiter, clock) = limiter(Quota::per_second(1));
    for key in 0..20_u32 {
        let key = key.to_le_bytes();
        assert!(limiter.allow(key));
        let waits = tokio::spawn({
            let limiter = limiter.clone();
            async move { limiter.until_ready_n(key, 1, Wait::at_most(2 * SECOND).jitter(1_000 * SECOND)).await }
        });
        settle().await;
        clock.advance(2 * SECOND);
        settle().await;
        assert!(waits.is_finished(), "still waiting after the maximum wait");
        assert!(waits.await.expect("no panic").is_ok());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "takes seconds"]
async fn concurrent_waits_and_checks_never_exceed_the_quota() {
    let (limiter, clock) = limiter(Quota::per_second(100).burst(50));
    let (passed, tries) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
    let done = Arc::new(AtomicBool::new(false));
    let mut tasks = JoinSet::new();
    for task in 0..16 {
        let (limiter, passed) = (limiter.clone(), Arc::clone(&passed));
        let (tries, done) = (Arc::clone(&tries), Arc::clone(&done));
        tasks.spawn(async move {
            while !done.load(Relaxed) {
                // Half of the tasks wait for permits. The other tasks call `check_n`, which does not wait.
                let allowed = if task % 2 == 0 {
                    limiter.until_ready_n("key", 10, SECOND).await.is_ok()
                } else {
                    limiter.check_n("key", 10).allowed
                };
                passed.fetch_add(if allowed { 10 } else { 0 }, Relaxed);
                tries.fetch_add(1, Relaxed);
                yield_now().await;
            }
        });
    }
    // The test takes three minutes of virtual time: 6,000 steps of 30 ms.
    for step in 1..=6_000_u64 {
        clock.advance(Duration::from_millis(30));
        let before = tries.load(Relaxed);
        while tries.load(Relaxed) < before + 16 {
            yield_now().await;
        }
        let most = 50 + 3 * step;
        assert!(
            passed.load(Relaxed) <= most,
            "{} permits admitted after {step} steps, expected at most {most}",
            passed.load(Relaxed)
        );
    }
    done.store(true, Relaxed);
    clock.advance(2 * SECOND);
    while tasks.join_next().await.is_some() {
        clock.advance(SECOND);
    }
    assert!(passed.load(Relaxed) >= 17_900, "only {} permits admitted in three minutes", passed.load(Relaxed));
}

#[tokio::test]
async fn reset_or_quota_increase_shortens_a_long_wait() {
    let (limiter, clock) = limiter(Quota::per_day(1));
    let scope = limiter.scope("scope", Quota::per_day(1));
    let raise = |scope: &Scope| scope.set_quota(Quota::per_second(100));
    let reset = |scope: &Scope| scope.reset("key");
    for (what, refill) in [("a raised quota", &raise as &dyn Fn(&Scope)), ("a reset", &reset)] {
        scope.set_quota(Quota::per_day(1));
        scope.reset("key");
        scope.until_ready("key").await.expect("a full bucket");
        let waiting = scope.clone();
        let waiter = tokio::spawn(async move { waiting.until_ready("key").await });
        for _ in 0..20 {
            clock.advance(SECOND);
            yield_now().await;
        }
        assert!(!waiter.is_finished(), "{what}");
        refill(&scope);
        clock.advance(SECOND);
        for _ in 0..20 {
            yield_now().await;
        }
        assert!(waiter.is_finished(), "{what}");
        waiter.await.expect("no panic").expect("admitted");
    }
}
