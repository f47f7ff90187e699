//! Waiters that are polled by hand: futures that are left alone, hopeless waits, and several limits.

use std::{
    collections::VecDeque,
    pin::Pin,
    task::{Context, Poll, Waker},
};

use peerlimit::{Rules, Window};

use super::*;

const TICK: Duration = Duration::from_millis(10);

type Waiting<'a> = Pin<Box<dyn Future<Output = Result<(), WaitError>> + Send + 'a>>;

fn poll(waiting: &mut Waiting<'_>) -> Poll<Result<(), WaitError>> {
    waiting.as_mut().poll(&mut Context::from_waker(Waker::noop()))
}

fn queued<'a>(wait: impl Future<Output = Result<(), WaitError>> + Send + 'a) -> Waiting<'a> {
    let mut waiting: Waiting<'a> = Box::pin(wait);
    assert_eq!(poll(&mut waiting), Poll::Pending);
    waiting
}

/// Polls all callers, and removes the admitted ones. Returns their number.
fn admit(callers: &mut Vec<Waiting<'_>>) -> usize {
    callers.extract_if(.., |caller| poll(caller).map(Result::unwrap).is_ready()).count()
}

/// Polls only this caller, which must be admitted within 20 ticks.
fn finish(mut caller: Waiting<'_>, clock: &ManualClock) {
    let mut ticks = 0..20;
    while poll(&mut caller).map(Result::unwrap).is_pending() {
        ticks.next().expect("the caller is stuck");
        clock.advance(TICK);
    }
}

#[test]
fn loop_over_a_buffered_stream_can_wait_too() {
    let (limiter, clock) = limiter(Quota::per_second(50).burst(1));
    assert!(limiter.allow("key"));
    let mut buffer: VecDeque<_> = (0..3).map(|_| queued(limiter.until_ready("key"))).collect();
    for _ in 0..10 {
        assert!(buffer.iter_mut().all(|caller| poll(caller).is_pending()));
        buffer.push_back(queued(limiter.until_ready("key")));
        finish(buffer.pop_front().unwrap(), &clock);
        // The body of the loop, during which the stream is not polled.
        finish(queued(limiter.until_ready("key")), &clock);
    }
}

#[test]
fn unpolled_callers_keep_their_ranks_and_resume_singly() {
    let (limiter, clock) = limiter(Quota::per_second(50).burst(1));
    assert!(limiter.allow("key"));
    let mut unpolled: Vec<_> = (0..1_000).map(|_| queued(limiter.until_ready("key"))).collect();
    finish(queued(limiter.until_ready("key")), &clock);
    let mut later = queued(limiter.until_ready("key"));
    assert_eq!(admit(&mut unpolled), 0);
    clock.advance(600 * SECOND);
    assert_eq!(poll(&mut later), Poll::Pending, "a pause has changed the order");
    assert_eq!(admit(&mut unpolled), 1);
}

#[test]
fn abandoned_queue_does_not_fail_a_wait_of_zero() {
    let (limiter, clock) = limiter(Quota::per_second(1));
    assert!(limiter.allow("key"));
    let _unpolled = queued(limiter.until_ready("key"));
    clock.advance(2 * SECOND);
    finish(Box::pin(limiter.until_ready_n("key", 1, Duration::ZERO)), &clock);
    assert!(!limiter.allow("key"));
}

#[test]
fn hopeless_callers_fail_at_once() {
    let window = Quota::per_calendar(10, Window::Minute);
    for (quota, seconds, hopeless) in [(Quota::per_second(1), 10, 89), (window, 150, 70)] {
        let (limiter, clock) = limiter(quota);
        let (mut waiting, mut failed) = (Vec::new(), 0);
        for _ in 0..100 {
            let mut caller: Waiting<'_> = Box::pin(limiter.until_ready_n("key", 1, seconds * SECOND));
            match poll(&mut caller) {
                Poll::Pending => waiting.push(caller),
                Poll::Ready(waited) => failed += u32::from(matches!(waited, Err(WaitError::TooLong { .. }))),
            }
        }
        assert_eq!(failed, hopeless, "{quota}");
        for _ in 0..seconds {
            clock.advance(SECOND);
            admit(&mut waiting);
        }
        assert!(waiting.is_empty(), "{quota}");
    }
}

#[test]
fn caller_behind_a_delayed_one_fails_at_its_deadline() {
    let (limiter, clock) = limiter(Quota::per_second(1));
    assert!(limiter.allow("key"));
    let mut first = queued(limiter.until_ready("key"));
    let mut second = queued(limiter.until_ready_n("key", 1, 2 * SECOND));
    clock.advance(2 * SECOND);
    assert!(limiter.allow("key") && poll(&mut first).is_pending());
    assert_eq!(poll(&mut second), Poll::Ready(Err(WaitError::TooLong { most: 2 * SECOND, retry_after: None })));
}

#[test]
fn one_wait_keeps_two_limits() {
    let (limiter, clock) = limiter(Quota::per_calendar(40, Window::Minute));
    let hourly = limiter.scope("hourly", Quota::per_calendar(200, Window::Hour));
    // A waiting caller must start no lockout.
    hourly.set_rules(Rules::new().lockout(86_400 * SECOND)).unwrap();
    let limits = [(limiter.default_scope(), "mail", 1), (&hourly, "mail", 1)];
    let mut mails =
        (0..400).map(|_| Box::pin(limiter.until_all_ready(&limits, Wait::FOREVER)) as Waiting<'_>).collect();
    for minute in 0..66 {
        assert_eq!(admit(&mut mails), if minute % 60 < 5 { 40 } else { 0 }, "minute {minute}");
        clock.advance(60 * SECOND);
    }
}

#[test]
fn spent_tenant_does_not_hold_up_a_shared_limit() {
    let (limiter, clock) = limiter(Quota::per_second(10).burst(1));
    let (shared, tenants) = (limiter.default_scope(), limiter.scope("tenants", Quota::per_day(5)));
    let [spent, other] = ["spent", "other"].map(|tenant| [(shared, "api", 1), (&tenants, tenant, 1)]);
    assert!(tenants.check_n("spent", 5).allowed);
    let mut failing: Waiting<'_> = Box::pin(limiter.until_all_ready(&spent, SECOND));
    assert!(matches!(poll(&mut failing), Poll::Ready(Err(WaitError::TooLong { .. }))));
    let mut callers = vec![queued(limiter.until_all_ready(&spent, Wait::FOREVER))];
    for _ in 0..5 {
        callers.push(Box::pin(limiter.until_all_ready(&other, SECOND)));
        assert_eq!(admit(&mut callers), 1);
        clock.advance(SECOND / 10);
    }
}

#[test]
fn spent_tenant_does_not_hold_up_a_slow_shared_limit() {
    let (limiter, _clock) = limiter(Quota::per_calendar(1_000, Window::Month));
    let tenants = limiter.scope("tenants", Quota::per_hour(2));
    assert!(tenants.check_n("spent", 2).allowed);
    let limits = [(limiter.default_scope(), "api", 1), (&tenants, "spent", 1)];
    let _spent = queued(limiter.until_all_ready(&limits, Wait::FOREVER));
    let mut other: Waiting<'_> = Box::pin(limiter.until_ready("api"));
    assert_eq!(poll(&mut other), Poll::Ready(Ok(())));
}
