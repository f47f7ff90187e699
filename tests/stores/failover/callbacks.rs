//! Tests that callbacks, metrics and decisions report the state of the failover.

use std::sync::{Arc, Mutex, OnceLock};

use metrics_util::debugging::{DebugValue, DebuggingRecorder};
use peerlimit::{
    Limiter, Quota, RateLimiter,
    stores::failover::{Failover, Side, State},
};
use tokio::time::sleep;

use super::scripted::{COOL_OFF, FAILS, Mode, Scripted, WORKS, clock, pair};

const QUOTA: Quota = Quota::per_hour(1_000);

/// Opens the breaker, lets one probe fail, and closes the breaker again.
async fn fail_and_recover(failover: &Failover<Scripted, Limiter>, store: &Scripted) {
    for (mode, calls) in [(FAILS, 5), (Mode::Hangs, 1), (WORKS, 3)] {
        store.set(mode);
        for _ in 0..calls {
            assert!(failover.decide(b"user", 1).await.unwrap().allowed);
        }
        sleep(COOL_OFF).await;
    }
    assert_eq!(failover.state(), State::Closed);
}

#[tokio::test(start_paused = true)]
async fn state_changes_are_reported_in_order() {
    let clock = clock();
    let (store, local) = pair(QUOTA, &clock);
    let changes = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&changes);
    let failover = Failover::builder(store.clone(), local)
        .clock(clock)
        .on_state_change(move |from, to| seen.lock().unwrap().push((from, to)))
        .build()
        .unwrap();
    fail_and_recover(&failover, &store).await;
    let expected = [
        (State::Closed, State::Open),
        (State::Open, State::HalfOpen),
        (State::HalfOpen, State::Open),
        (State::Open, State::HalfOpen),
        (State::HalfOpen, State::Closed),
    ];
    assert_eq!(*changes.lock().unwrap(), expected);
}

#[tokio::test(start_paused = true)]
async fn each_failure_reaches_the_callback_for_errors() {
    let clock = clock();
    let [(store, _), (other_store, _)] = [pair(QUOTA, &clock), pair(QUOTA, &clock)];
    let errors = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&errors);
    let failover = Failover::builder(store.clone(), other_store.clone())
        .clock(clock)
        .on_error(move |side, error| seen.lock().unwrap().push((side, error.to_string() == "no answer within 50ms")))
        .build()
        .unwrap();
    for (primary, fallback, expected) in [
        (FAILS, WORKS, vec![(Side::Primary, false)]),
        (Mode::Hangs, FAILS, vec![(Side::Primary, true), (Side::Fallback, false)]),
        (WORKS, WORKS, vec![]),
    ] {
        store.set(primary);
        other_store.set(fallback);
        assert_eq!(failover.decide(b"user", 1).await.is_ok(), expected.len() < 2);
        assert_eq!(std::mem::take(&mut *errors.lock().unwrap()), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn callback_may_use_the_limiter() {
    let clock = clock();
    let (store, local) = pair(QUOTA, &clock);
    let itself = Arc::new(OnceLock::<Failover<Scripted, Limiter>>::new());
    let (inner, seen) = (Arc::clone(&itself), Arc::new(Mutex::new(Vec::new())));
    let states = Arc::clone(&seen);
    let failover = Failover::builder(store.clone(), local)
        .clock(clock)
        .on_state_change(move |_, to| {
            let failover = inner.get().unwrap();
            // This call is dropped before it is polled, so it does not change the state.
            drop(failover.decide(b"inner", 1));
            states.lock().unwrap().push((to, failover.state()));
        })
        .build()
        .unwrap();
    itself.set(failover.clone()).unwrap();
    fail_and_recover(&failover, &store).await;
    assert_eq!(seen.lock().unwrap().len(), 5);
    assert!(seen.lock().unwrap().iter().all(|(to, state)| to == state));
}

#[tokio::test(start_paused = true)]
async fn failures_and_state_changes_are_recorded_as_metrics() {
    let recorder = DebuggingRecorder::new();
    let snapshotter = recorder.snapshotter();
    let _installed = metrics::set_default_local_recorder(&recorder);
    let clock = clock();
    let (store, local) = pair(QUOTA, &clock);
    let failover = Failover::builder(store.clone(), local).clock(clock).build().unwrap();
    fail_and_recover(&failover, &store).await;
    store.set(FAILS);
    for _ in 0..5 {
        assert!(failover.decide(b"user", 1).await.unwrap().allowed);
    }
    let mut figures: Vec<_> = snapshotter
        .snapshot()
        .into_vec()
        .into_iter()
        .map(|(key, _, _, value)| {
            let labels: Vec<_> = key.key().labels().map(|label| format!("{}={}", label.key(), label.value())).collect();
            let value = match value {
                DebugValue::Counter(count) => count as f64,
                DebugValue::Gauge(gauge) => gauge.into_inner(),
                DebugValue::Histogram(_) => f64::NAN,
            };
            format!("{} {} {value}", key.key().name(), labels.join(","))
        })
        .collect();
    figures.sort();
    assert_eq!(
        figures,
        [
            // State 2 means that the fallback decides.
            "peerlimit_failover_state policy=store 2",
            "peerlimit_failover_transitions_total policy=store,to=closed 1",
            "peerlimit_failover_transitions_total policy=store,to=half_open 2",
            "peerlimit_failover_transitions_total policy=store,to=open 3",
            "peerlimit_store_errors_total policy=store,side=primary,kind=error 10",
            "peerlimit_store_errors_total policy=store,side=primary,kind=timeout 1",
        ]
    );
}

#[tokio::test(start_paused = true)]
async fn decision_names_the_limiter_that_made_it() {
    let clock = clock();
    let (store, _) = pair(QUOTA, &clock);
    let local = Limiter::local_with_clock(Quota::per_hour(7), clock.clone()).scope("meanwhile", Quota::per_hour(7));
    let failover = Failover::builder(store.clone(), local).clock(clock).build().unwrap();
    let decision = failover.decide(b"user", 1).await.unwrap();
    assert_eq!((decision.policy, decision.limit, failover.policy().name), ("store", 1_000, "store"));
    store.set(FAILS);
    let decision = failover.decide(b"user", 1).await.unwrap();
    assert_eq!((decision.policy, decision.limit, failover.policy().name), ("meanwhile", 7, "store"));
    for _ in 0..4 {
        assert!(failover.decide(b"user", 1).await.unwrap().allowed);
    }
    assert_eq!((failover.policy().name, failover.policy().quota), ("meanwhile", Quota::per_hour(7)));
}
