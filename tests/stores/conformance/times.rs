//! Conformance tests of `retry_after`, `reset_after` and the refill rate.
//!
//! The clock of a server is real. So a test checks only what follows from the times at which it sent its requests and
//! got their answers. If the host was too slow for a check, the test starts again with a slower quota.

use std::time::Duration;

use peerlimit::{Decision, Quota};

use super::{Answers, Case, Return};

/// A test is repeated if the host was too slow. It fails after this many attempts.
const TRIES: u32 = 20;
const BRIEF: Duration = Duration::from_millis(1);

/// Creates the limiter for an attempt, and returns it with its quota. Each attempt gives the host more time.
async fn limiter_for<C: Case>(case: &C, attempt: u32, name: &str, quota: Quota) -> (C::Limiter, Quota) {
    let slower = Quota::new(quota.count(), quota.period() * (attempt + 1)).unwrap().burst(quota.burst_size());
    let quota = case.quota(slower);
    (case.limiter(&format!("{name}{attempt}"), quota).await, quota)
}

/// Sends a request just before the deadline (`begin + wait`). Returns `None` if the answer missed the deadline.
async fn before<C: Case, T>(
    case: &C,
    attempt: u32,
    begin: Duration,
    wait: Duration,
    ask: impl AsyncFn() -> T,
) -> Option<T> {
    // Stop waiting early enough for the request to finish before the deadline. The margin grows with each attempt.
    let most = wait.saturating_sub(Duration::from_millis(10) * (attempt + 1).pow(2)).max(wait / 3);
    let left = (begin + most).saturating_sub(case.elapsed());
    case.pass(left).await;
    let answer = ask().await;
    (case.elapsed() < begin + wait).then_some(answer)
}

/// Returns a lower bound for the real waiting time, given the time that the limiter reported.
fn shortest_wait<C: Case>(wait: Duration) -> Duration {
    // If the server measures time in whole seconds, the window may be up to a second too short. The reported wait may
    // also be a little too long.
    let early = C::RETURN.slack() + C::RETURN.slack() / 10;
    wait.saturating_sub(early)
}

async fn until<C: Case>(case: &C, at: Duration) {
    case.pass(at.saturating_sub(case.elapsed())).await;
}

/// Checks that a refused request is still refused shortly before `retry_after` has passed, and allowed afterwards.
async fn assert_retry_after_is_exact<C: Case>(case: &C, name: &str, quota: Quota, spend: &[u64], cost: u64) {
    let key = b"k";
    for attempt in 0..TRIES {
        let (limiter, quota) = limiter_for(case, attempt, name, quota).await;
        for &cost in spend {
            assert!(limiter.decided(key, cost).await.allowed);
            // Space out the requests, so that their permits become available again at different times.
            case.pass(BRIEF).await;
        }
        let begin = case.elapsed();
        let refused: Decision = limiter.decided(key, cost).await;
        let answered = case.elapsed();
        let Some(wait) = refused.retry_after else {
            // The host was so slow that some permits were available again before this request.
            assert!(refused.allowed, "{refused:?}");
            continue;
        };
        assert!(wait <= quota.refill_time() + C::RETURN.slack() && !wait.is_zero(), "{wait:?}");
        let ask = || limiter.decided(key, cost);
        let Some(early) = before(case, attempt, begin, shortest_wait::<C>(wait), ask).await else { continue };
        // Memcached's clock may jump ahead and end the window early.
        if early.allowed && C::RETURN == Return::AtItsEnd {
            continue;
        }
        assert!(!early.allowed, "allowed before {wait:?}");
        until(case, answered + wait).await;
        let late = limiter.decided(key, cost).await;
        // A thread of memcached advances its clock, and may be waiting for a core.
        if !late.allowed && C::RETURN == Return::AtItsEnd {
            continue;
        }
        assert!(late.allowed, "refused after {wait:?}: {late:?}");
        return;
    }
    panic!("the host was too slow {TRIES} times");
}

pub async fn retry_after_is_exact(case: &impl Case) {
    tokio::join!(
        // This quota means a refill interval of 50 ms, or a window of 200 ms.
        assert_retry_after_is_exact(case, "a", Quota::per_second(20).burst(4), &[1, 1, 1, 1], 1),
        // A burst of one permit, refilled every 333 ms.
        assert_retry_after_is_exact(case, "b", Quota::per_second(3).burst(1), &[1], 1),
    );
}

pub async fn retry_after_is_exact_for_several_permits(case: &impl Case) {
    let quota = Quota::per_second(40).burst(8);
    tokio::join!(
        assert_retry_after_is_exact(case, "a", quota, &[1, 2, 1, 3, 1], 3),
        assert_retry_after_is_exact(case, "b", quota, &[1, 1, 1, 1, 1, 1, 1, 1], 5),
        assert_retry_after_is_exact(case, "c", quota, &[5], 8),
    );
}

pub async fn retry_after_is_exact_in_debt<C: Case>(case: &C) {
    let key = b"k";
    for attempt in 0..TRIES {
        let (limiter, _) = limiter_for(case, attempt, "a", Quota::per_second(20).burst(4)).await;
        let begin = case.elapsed();
        let charged = limiter.charged(key, 6).await;
        let answered = case.elapsed();
        assert!(!charged.allowed);
        let wait = charged.retry_after.unwrap();
        let ask = || limiter.decided(key, 0);
        let Some(early) = before(case, attempt, begin, shortest_wait::<C>(wait), ask).await else { continue };
        if early.allowed && C::RETURN == Return::AtItsEnd {
            continue;
        }
        assert!(!early.allowed);
        until(case, answered + wait).await;
        let late = limiter.decided(key, 0).await;
        if !late.allowed && C::RETURN == Return::AtItsEnd {
            continue;
        }
        assert!(late.allowed, "refused after {wait:?}: {late:?}");
        return;
    }
    panic!("the host was too slow {TRIES} times");
}

pub async fn reset_after_is_exact<C: Case>(case: &C) {
    let key = b"k";
    for attempt in 0..TRIES {
        let (limiter, quota) = limiter_for(case, attempt, "a", Quota::per_second(20).burst(4)).await;
        assert!(limiter.decided(key, 1).await.allowed);
        let begin = case.elapsed();
        let reset = limiter.decided(key, 2).await.reset_after;
        let answered = case.elapsed();
        assert!(reset <= quota.refill_time() + C::RETURN.slack() && !reset.is_zero(), "{reset:?}");
        let ask = || limiter.peeked(key, 0);
        let Some(early) = before(case, attempt, begin, shortest_wait::<C>(reset), ask).await else { continue };
        if early.remaining == 4 && C::RETURN == Return::AtItsEnd {
            continue;
        }
        assert!(early.remaining < 4, "{early:?}");
        until(case, answered + reset).await;
        let late = limiter.peeked(key, 0).await;
        if late.remaining < 4 && C::RETURN == Return::AtItsEnd {
            continue;
        }
        assert_eq!((late.remaining, late.reset_after), (4, Duration::ZERO));
        // Exactly one burst of permits is available. A single request checks this, so that nothing refills meanwhile.
        let burst = limiter.decided(key, 4).await;
        assert_eq!((burst.allowed, burst.remaining), (true, 0));
        return;
    }
    panic!("the host was too slow {TRIES} times");
}

pub async fn permits_refill_at_the_configured_rate<C: Case>(case: &C) {
    // This quota means a refill interval of 20 ms, or a window of 100 ms (rounded up to 2 s for memcached).
    let quota = case.quota(Quota::per_second(50).burst(5));
    let wanted = if C::RETURN == Return::AtItsEnd { 10 } else { 30 };
    let limiter = case.limiter("a", quota).await;
    let begin = case.elapsed();
    // The time at which each admission was answered.
    let mut admissions = Vec::new();
    while admissions.len() < wanted {
        let asked = case.elapsed();
        if limiter.decided(b"k", 1).await.allowed {
            admissions.push(case.elapsed());
        } else {
            assert!(may_be_spent::<C>(quota, &admissions, asked), "refused at {asked:?} after {admissions:?}");
        }
        case.pass(BRIEF).await;
    }
    let took = case.elapsed() - begin;
    let most = match C::RETURN {
        Return::Steadily => 5.0 + took.as_secs_f64() * 50.0,
        Return::AsTheyLeft => ((took.as_secs_f64() / 0.1).floor() + 1.0) * 5.0,
        // A window may end one second early. If the server skips an update of its clock, the window may end two seconds
        // early.
        Return::AtItsEnd => ((took.as_secs_f64() + 2.0) / quota.period().as_secs_f64() + 1.0).floor() * 5.0,
    };
    assert!(wanted as f64 <= most, "{wanted} in {took:?}");
}

/// Returns whether a key may lack a permit at `now`, if its permits were consumed no later than at `admissions`.
fn may_be_spent<C: Case>(quota: Quota, admissions: &[Duration], now: Duration) -> bool {
    let burst = u32::try_from(quota.burst_size()).unwrap();
    match C::RETURN {
        Return::Steadily => {
            let interval = quota.refill_time() / burst;
            let full_at = admissions.iter().fold(Duration::ZERO, |full_at, at| full_at.max(*at) + interval);
            full_at + interval > now + quota.refill_time()
        }
        Return::AsTheyLeft | Return::AtItsEnd => {
            let window = quota.refill_time() + C::RETURN.slack();
            admissions.iter().filter(|at| **at + window > now).count() >= burst as usize
        }
    }
}
