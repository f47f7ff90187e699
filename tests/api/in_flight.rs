//! In-flight limits of a local limiter.

use std::{
    pin::Pin,
    sync::atomic::{AtomicU32, Ordering::SeqCst},
    task::{Context, Poll, Waker},
    thread,
    time::Duration,
};

use peerlimit::{Acquiring, InFlight, InFlightStatus, Limiter, ManualClock, Quota, Slot, SlotError};

fn limiter() -> Limiter {
    Limiter::local(Quota::per_day(1))
}

fn take(limit: &InFlight, key: &str) -> Result<Slot, SlotError> {
    limit.acquire_now(key).expect("a local limiter answers at once")
}

fn poll(acquiring: &mut Acquiring) -> Option<Result<Slot, SlotError>> {
    match Pin::new(acquiring).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => Some(result),
        Poll::Pending => None,
    }
}

/// Returns a caller that has joined the queue.
fn waiting(limit: &InFlight) -> Acquiring {
    let mut acquiring = limit.acquire("key");
    assert!(poll(&mut acquiring).is_none());
    acquiring
}

#[test]
fn keys_names_and_scopes_are_independent() {
    let limiter = limiter();
    let (exports, imports) = (limiter.in_flight("exports", 2), limiter.in_flight("imports", 1));
    let mut slots =
        [(&exports, "a"), (&exports, "a"), (&exports, "b"), (&imports, "a")].map(|(of, key)| take(of, key).ok());
    assert!(slots.iter().all(Option::is_some) && limiter.scope("exports", Quota::per_day(1)).allow("a"));
    let error = take(&limiter.in_flight("exports", 9), "a").unwrap_err();
    assert_eq!((error.to_string().as_str(), error.is_refusal()), ("no slot is free; the limit for the key is 2", true));
    slots[0] = None;
    let _again = take(&exports, "a").unwrap();
    let stats = exports.stats();
    assert_eq!((stats.held, stats.granted, stats.refused), (3, 4, 1));
}

#[test]
fn callers_are_served_in_order_and_may_cancel() {
    let limit = limiter().in_flight("exports", 1).max_wait(Duration::MAX).max_waiting(3);
    let slot = take(&limit, "key").unwrap();
    let [first, second, mut third] = [(); 3].map(|()| waiting(&limit));
    assert!(matches!(take(&limit, "key"), Err(SlotError::QueueFull { max_waiting: 3, .. })));
    drop(second);
    let mut fourth = waiting(&limit);
    drop(slot);
    assert!(take(&limit.max_wait(Duration::ZERO), "key").is_err() && poll(&mut third).is_none());
    // The first caller has a slot by now, but never learns of it.
    drop(first);
    assert!(poll(&mut fourth).is_none());
    drop(poll(&mut third).unwrap().unwrap());
    drop(poll(&mut fourth).unwrap().unwrap());
    assert_eq!((limit.stats().held, limit.stats().waiting), (0, 0));
}

#[tokio::test]
async fn wait_ends_at_its_deadline_and_a_slot_never_expires() {
    let clock = ManualClock::new();
    let limit = Limiter::local_with_clock(Quota::per_day(1), clock.clone()).in_flight("exports", 1);
    let _slot = limit.acquire("key").await.unwrap();
    clock.advance(Duration::from_secs(365 * 24 * 3_600));
    let mut caller = waiting(&limit.max_wait(Duration::from_secs(5)));
    clock.advance(Duration::from_millis(4_999));
    assert!(poll(&mut caller).is_none());
    let task = tokio::spawn(caller);
    tokio::task::yield_now().await;
    clock.advance(Duration::from_millis(1));
    assert!(matches!(task.await.unwrap(), Err(SlotError::Busy { limit: 1, .. })));
}

#[tokio::test]
async fn changed_limit_applies_to_waiting_callers_and_keeps_slots() {
    let limit = limiter().in_flight("exports", 0);
    assert!(take(&limit, "key").is_err());
    let tasks = [(); 2].map(|()| tokio::spawn(limit.max_wait(Duration::MAX).acquire("key")));
    tokio::task::yield_now().await;
    limit.set_limit(2);
    let mut slots = Vec::new();
    for task in tasks {
        slots.push(task.await.unwrap().unwrap());
    }
    limit.set_limit(1);
    slots.pop();
    assert!(take(&limit, "key").is_err());
    slots.push(take(&limit.with_limit(2), "key").unwrap());
    assert!(take(&limit.with_limit(2), "key").is_err(), "slots count under all limits");
    slots.clear();
    assert!(take(&limit, "key").is_ok());
}

#[test]
fn caller_whose_limit_is_reached_holds_back_no_other() {
    let limit = limiter().in_flight("exports", 2).max_wait(Duration::MAX);
    let (_never, first) = (waiting(&limit.with_limit(0)), take(&limit, "key").unwrap());
    let mut small = waiting(&limit.with_limit(1));
    let second = take(&limit, "key").unwrap();
    let mut large = waiting(&limit);
    drop(first);
    assert!(poll(&mut small).is_none());
    drop((second, poll(&mut large).unwrap().unwrap()));
    assert!(poll(&mut small).unwrap().is_ok());
}

#[test]
fn threads_never_exceed_the_limit() {
    let limit = limiter().in_flight("exports", 2).max_wait(Duration::MAX);
    let running = AtomicU32::new(0);
    let work = async || {
        for _ in 0..500 {
            let _slot = limit.acquire("key").await.unwrap();
            assert!(running.fetch_add(1, SeqCst) < 2);
            tokio::task::yield_now().await;
            running.fetch_sub(1, SeqCst);
        }
    };
    let runtime = || tokio::runtime::Builder::new_current_thread().build().unwrap();
    thread::scope(|scope| (0..4).for_each(|_| _ = scope.spawn(|| runtime().block_on(work()))));
    assert_eq!(limit.stats().granted, 2_000);
}

#[test]
#[ignore = "a flood"]
fn keys_are_bounded_and_health_shows_it() {
    let limiter = limiter();
    let limit = limiter.in_flight("exports", 2);
    let mut slots: Vec<_> = (0..100_000).map(|key| take(&limit, &key.to_string()).unwrap()).collect();
    assert_eq!(limiter.health().in_flight, InFlightStatus::Normal);
    assert_eq!(take(&limit, "new").unwrap_err(), SlotError::NoRoom);
    assert!(
        limiter.health().to_string().contains("in_flight_trouble: in-flight limits grant no slots for further keys")
    );
    assert!(take(&limit, "7").is_ok(), "known keys need no room");
    slots.pop();
    assert!(take(&limit, "new").is_ok());
}

#[test]
fn bad_names_and_timeouts_are_errors() {
    let limiter = limiter();
    let error = limiter.in_flight("exports", 1).timeout(Duration::ZERO).unwrap_err();
    assert_eq!(error.to_string(), "timeout is 0ns, must be from 1ms to 60s");
    let error = limiter.existing_in_flight("export").unwrap_err();
    assert_eq!(error.to_string(), r#"no in-flight limit is named "export"; the in-flight limits are ["exports"]"#);
    assert!((1..8_192).all(|name| limiter.try_in_flight(&name.to_string(), 1).is_ok()));
    assert!(limiter.try_in_flight("one more", 1).unwrap_err().to_string().contains("at most 8192"));
}

#[test]
fn callers_that_are_not_polled_are_passed_over() {
    let clock = ManualClock::new();
    let limiter = Limiter::local_with_clock(Quota::per_day(1), clock.clone());
    let limit = limiter.in_flight("exports", 1).max_wait(Duration::from_secs(60));
    let slot = take(&limit, "key").unwrap();
    let mut unpolled: Vec<_> = (0..50).map(|_| waiting(&limit)).collect();
    drop(slot);
    let mut polled = waiting(&limit);
    let slot = (0..10).find_map(|_| {
        clock.advance(Duration::from_millis(100));
        poll(&mut polled)
    });
    assert!(matches!(slot, Some(Ok(_))), "{slot:?}");
    drop(unpolled.pop());
    assert!(unpolled.iter_mut().rev().all(|caller| poll(caller).is_none()), "the limit was exceeded");
    drop(slot);
    assert!(unpolled.iter_mut().all(|caller| matches!(poll(caller), Some(Ok(_)))), "the callers have lost their ranks");
    assert!(take(&limit, "key").is_ok());
}
