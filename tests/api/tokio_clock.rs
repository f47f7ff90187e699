//! Local limiters on tokio's paused clock.

use std::{
    future::poll_fn,
    pin::pin,
    time::{Duration, UNIX_EPOCH},
};

use peerlimit::{Clock, Limiter, Quota, Rules, Window};
use tokio::time::{Instant, advance};

const MINUTE: Duration = Duration::from_secs(60);

/// Returns a limiter whose clock starts on 31 January 2027, at 23:00 UTC.
fn limiter(quota: Quota) -> Limiter {
    Limiter::local_with_clock(quota, Clock::tokio(UNIX_EPOCH + Duration::from_secs(1_801_436_400)))
}

/// Quotas of one permit, and the time until that permit is back.
fn quotas() -> [(Quota, Duration); 4] {
    [
        (Quota::per_minute(1), MINUTE),
        (Quota::per_calendar(1, Window::Month), 60 * MINUTE),
        (Quota::per_fixed(1, 15 * MINUTE), 15 * MINUTE),
        (Quota::per_sliding(1, 10 * MINUTE), 11 * MINUTE),
    ]
}

#[tokio::test(start_paused = true)]
async fn permits_return_when_tokios_clock_advances() {
    let tick = Duration::from_millis(1);
    for (quota, time) in quotas() {
        let limiter = limiter(quota);
        assert!(limiter.allow("ann"));
        advance(time - tick).await;
        assert_eq!(limiter.check("ann").retry_after, Some(tick), "{quota}");
        advance(tick).await;
        assert!(limiter.allow("ann") && !limiter.allow("ann"), "{quota}");
    }
}

#[tokio::test(start_paused = true)]
async fn wait_advances_tokios_clock_to_the_next_permit() {
    for (quota, time) in quotas() {
        let (limiter, start) = (limiter(quota), Instant::now());
        assert!(limiter.allow("ann"));
        limiter.until_ready("ann").await.unwrap();
        assert_eq!(start.elapsed(), time, "{quota}");
    }
}

#[tokio::test(start_paused = true)]
async fn bans_and_waits_for_slots_end_by_tokios_clock() {
    let (limiter, start) = (limiter(Quota::per_minute(1)), Instant::now());
    let scope = limiter.default_scope();
    scope.set_rules(Rules::new().longest_ban(MINUTE)).unwrap();
    scope.ban("ann", MINUTE).unwrap();
    assert!(!scope.allow("ann"));

    let exports = limiter.in_flight("exports", 1).max_wait(MINUTE);
    let _slot = exports.acquire("ann").await.unwrap();
    assert!(exports.acquire("ann").await.is_err());
    assert_eq!(start.elapsed(), MINUTE);
    assert!(scope.allow("ann"));
}

#[tokio::test]
async fn threads_outside_the_runtime_read_its_time() {
    let limiter = limiter(Quota::per_hour(1));
    tokio::time::pause();
    assert!(limiter.allow("ann"));
    advance(60 * MINUTE).await;
    assert!(std::thread::spawn(move || limiter.allow("ann") && !limiter.allow("ann")).join().unwrap());
}

#[tokio::test(start_paused = true)]
async fn waits_of_months_take_few_steps() {
    let (limiter, start) = (limiter(Quota::per_calendar(1, Window::Month)), Instant::now());
    assert!(limiter.allow("ann"));
    let wait = || limiter.until_ready("ann");
    let (mut waits, mut polls) = (pin!(async { tokio::try_join!(wait(), wait(), wait()) }), 0);
    let counted = poll_fn(|context| {
        polls += 1;
        assert!(polls < 20_000, "still waiting after {:?}", start.elapsed());
        waits.as_mut().poll(context)
    });
    counted.await.unwrap();
    assert_eq!(start.elapsed(), (1 + (28 + 31) * 24) * 60 * MINUTE);
}
