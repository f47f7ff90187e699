//! The deprecated module `stores::hybrid`.

use std::{
    future::{pending, ready},
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use peerlimit::{
    Answer, Limiter, ManualClock, Op, Policy, Quota, RateLimiter,
    stores::hybrid::{
        Deciding, Failure, Hybrid, HybridBuilder, HybridError, HybridSettingsError, HybridStats, NoFallback,
        NoFallbackError, Side, State, WhenBothFail,
    },
};

/// A store that fails for the key `error`, and never answers for the key `hang`.
struct Store(Limiter);

impl RateLimiter for Store {
    type Error = io::Error;
    type Deciding = Answer<io::Error>;

    fn call(&self, op: Op, key: &[u8], permits: u64) -> Self::Deciding {
        match key {
            b"error" => Box::pin(ready(Err(io::Error::other("down")))),
            b"hang" => Box::pin(pending()),
            _ => Box::pin(ready(Ok(self.0.call(op, key, permits).into_inner().unwrap()))),
        }
    }

    fn policy(&self) -> Policy {
        self.0.policy()
    }
}

fn local() -> Limiter {
    Limiter::local(Quota::per_day(100))
}

fn without_fallback() -> HybridBuilder<Store, NoFallback> {
    Hybrid::builder(Store(local()), NoFallback::of(&local())).clock(ManualClock::new())
}

#[tokio::test(start_paused = true)]
async fn hybrid_fails_over_and_reports_each_failure() {
    let (clock, errors) = (ManualClock::new(), Arc::new(Mutex::new(Vec::new())));
    let seen = Arc::clone(&errors);
    let hybrid = Hybrid::builder(Store(local()), local())
        .clock(clock.clone())
        .timeout(Duration::from_millis(20))
        .cool_off(Duration::from_secs(1))
        .on_error(move |side, error| seen.lock().unwrap().push((side, error.to_string())))
        // These settings have no effect.
        .failures(1)
        .successes(1)
        .max_cool_off(Duration::from_secs(1))
        .warm_fallback(false)
        .repay_primary(false)
        .max_owed_keys(0)
        .may_be_done(|error| error.kind() == io::ErrorKind::TimedOut)
        .build()
        .unwrap();
    for key in ["error", "error", "error", "hang", "hang", "skipped"] {
        assert!(hybrid.decide(key.as_bytes(), 1).await.unwrap().allowed);
    }
    assert_eq!(hybrid.state(), State::Open);
    assert_eq!(
        errors.lock().unwrap()[2..4],
        ["down", "no answer within 20ms"].map(|text| (Side::Primary, text.into()))
    );

    clock.advance(Duration::from_secs(1));
    for _ in 0..4 {
        assert!(hybrid.decide(b"key", 1).await.unwrap().allowed);
    }
    let stats: HybridStats = hybrid.stats();
    assert_eq!((stats.state, stats.openings, stats.probes), (State::Closed, 1, 3));
    assert_eq!((stats.by_primary, stats.by_fallback, stats.unanswered), (4, 6, 0));
    assert_eq!((stats.primary_errors, stats.primary_timeouts), (3, 2));
    assert_eq!([stats.owed_keys, stats.repaid, stats.not_repaid, stats.not_warmed], [0; 4]);
    assert_eq!((hybrid.primary().0.peek("key").remaining, hybrid.fallback().peek("key").remaining), (96, 96));
}

#[tokio::test]
async fn when_both_fail_chooses_the_answer() {
    let open = without_fallback().when_both_fail(WhenBothFail::Open).build().unwrap();
    let decision = open.decide(b"error", 1).await.unwrap();
    assert_eq!((decision.allowed, decision.remaining), (true, 100));

    let closed = without_fallback().when_both_fail(WhenBothFail::Closed).build().unwrap();
    let mut waits = Vec::new();
    for _ in 0..5 {
        let decision = closed.decide(b"error", 1).await.unwrap();
        assert!(!decision.allowed);
        waits.push(decision.retry_after.unwrap().as_secs());
    }
    // The fifth failure opens the breaker for 5 s, less up to 1 s of jitter.
    assert!(matches!(waits[..], [1, 1, 1, 1, 4 | 5]), "{waits:?}");

    let hybrid = Hybrid::new(Store(local()), NoFallback::of(&local()));
    assert!(hybrid.decide(b"key", 1).await.unwrap().allowed);
    let deciding: Deciding<Store, NoFallback> = hybrid.decide(b"error", 1);
    assert!(matches!(deciding.await, Err(HybridError::Both { fallback: Failure::Error(NoFallbackError), .. })));
    let stats = hybrid.stats();
    assert_eq!((stats.unanswered, stats.fallback_errors, stats.fallback_timeouts), (1, 1, 0));
}

#[tokio::test]
async fn panicking_callbacks_do_not_reach_the_caller() {
    let builder = Hybrid::builder(Store(local()), local()).clock(ManualClock::new());
    let hybrid = builder.on_error(|_, _| panic!("on purpose")).on_state_change(|_, _| panic!("on purpose"));
    let hybrid = hybrid.build().unwrap();
    for _ in 0..5 {
        assert!(hybrid.decide(b"error", 1).await.unwrap().allowed);
    }
    assert_eq!(hybrid.decide_now(b"error", 1).unwrap().unwrap().remaining, 94);
}

#[test]
fn invalid_timeout_is_rejected() {
    let error: HybridSettingsError = without_fallback().timeout(Duration::ZERO).build().unwrap_err();
    assert_eq!(error.field, "timeout");
}
