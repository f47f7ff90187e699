//! Tests that a switch between the primary and the fallback does not grant the quota twice. The tests run in virtual
//! time.

use std::time::Duration;

use peerlimit::{
    Limiter, ManualClock, Quota, RateLimiter,
    stores::failover::{Failover, State},
};
use tokio::time::{Instant, sleep, sleep_until};

use super::scripted::{COOL_OFF, FAILS, Mode, Scripted, WORKS, clock, pair};

/// A rate so low that nothing refills during a test.
const SLOW: Quota = Quota::per_day(1_000);

async fn take(failover: &Failover<Scripted, Limiter>, count: u64) -> u64 {
    let mut admitted = 0;
    for _ in 0..count {
        admitted += u64::from(failover.decide(b"user", 1).await.unwrap().allowed);
    }
    admitted
}

/// Opens the breaker without touching the key under test.
async fn open(failover: &Failover<Scripted, Limiter>, store: &Scripted) {
    store.set(FAILS);
    while failover.state() != State::Open {
        let _peeked = failover.peek(b"other").await.unwrap();
    }
}

async fn close(failover: &Failover<Scripted, Limiter>, store: &Scripted) {
    store.set(WORKS);
    sleep(COOL_OFF).await;
    for _ in 0..3 {
        let _probed = failover.peek(b"other").await.unwrap();
    }
    assert_eq!(failover.state(), State::Closed);
}

#[tokio::test(start_paused = true)]
async fn fallback_knows_what_the_primary_admitted() {
    let clock = clock();
    let (store, local) = pair(SLOW, &clock);
    let failover = Failover::builder(store.clone(), local).clock(clock).build().unwrap();
    assert_eq!(take(&failover, 700).await, 700);
    let _charged = failover.charge(b"user", 100).await.unwrap();
    let _refunded = failover.refund(b"user", 50).await.unwrap();
    open(&failover, &store).await;
    assert_eq!(take(&failover, 500).await, 250);
}

#[tokio::test(start_paused = true)]
async fn permits_used_during_an_outage_stay_used_afterwards() {
    let clock = clock();
    let (store, local) = pair(SLOW, &clock);
    let failover = Failover::builder(store.clone(), local).clock(clock).build().unwrap();
    assert_eq!(take(&failover, 300).await, 300);
    open(&failover, &store).await;
    assert_eq!(take(&failover, 400).await, 400);
    let _charged = failover.charge(b"user", 60).await.unwrap();
    let _refunded = failover.refund(b"user", 10).await.unwrap();
    close(&failover, &store).await;
    assert_eq!(failover.peek(b"user").await.unwrap().remaining, 250, "the fallback's admissions must still count");
    assert_eq!(take(&failover, 1_000).await, 250);
}

#[tokio::test(start_paused = true)]
async fn primary_that_lost_its_data_grants_no_new_burst() {
    let clock = clock();
    let (store, local) = pair(SLOW, &clock);
    let failover = Failover::builder(store.clone(), local).clock(clock.clone()).build().unwrap();
    assert_eq!(take(&failover, 600).await, 600);
    open(&failover, &store).await;
    store.restart(Limiter::local_with_clock(SLOW, clock), WORKS);
    close(&failover, &store).await;
    assert_eq!(take(&failover, 2_000).await, 400);
}

#[tokio::test(start_paused = true)]
async fn keys_not_used_during_an_outage_keep_their_full_quota() {
    let clock = clock();
    let (store, local) = pair(SLOW, &clock);
    let failover = Failover::builder(store.clone(), local).clock(clock).build().unwrap();
    open(&failover, &store).await;
    assert_eq!(take(&failover, 1_000).await, 1_000);
    close(&failover, &store).await;
    let refused = failover.decide(b"user", 1).await.unwrap();
    assert_eq!((refused.allowed, refused.policy), (false, ""));
    let decision = failover.decide(b"unknown", 1).await.unwrap();
    assert_eq!((decision.allowed, decision.policy, decision.remaining), (true, "store", 999));
}

#[tokio::test(start_paused = true)]
async fn primary_decides_alone_once_the_fallback_bucket_has_refilled() {
    let quota = Quota::per_second(10).burst(50);
    let clock = clock();
    let (store, local) = pair(quota, &clock);
    let failover = Failover::builder(store.clone(), local).clock(clock).build().unwrap();
    open(&failover, &store).await;
    assert_eq!(take(&failover, 30).await, 30);
    sleep(Duration::from_secs(10)).await;
    close(&failover, &store).await;
    let decision = failover.decide(b"user", 1).await.unwrap();
    assert_eq!((decision.policy, decision.remaining), ("store", 49));
}

#[tokio::test(start_paused = true)]
async fn spent_key_gets_no_second_burst_when_the_recovery_ends() {
    let clock = clock();
    let (store, local) = pair(Quota::per_second(10).burst(50), &clock);
    let failover = Failover::builder(store.clone(), local).clock(clock).build().unwrap();
    open(&failover, &store).await;
    close(&failover, &store).await;
    assert!(failover.fallback().check_n("user", 50).allowed);
    let (begin, mut admitted) = (Instant::now(), 0);
    for _ in 0..150 {
        sleep(Duration::from_millis(100)).await;
        admitted += take(&failover, 5).await;
    }
    let refilled = begin.elapsed().as_millis() as u64 / 100;
    assert!(admitted.abs_diff(refilled) <= 2, "{admitted} admitted, {refilled} refilled");
}

/// The primary counts requests, but its answers time out. These requests must not be charged again after it recovers.
#[tokio::test(start_paused = true)]
async fn requests_that_time_out_are_charged_once() {
    let clock = clock();
    let (store, local) = pair(SLOW, &clock);
    let failover = Failover::builder(store.clone(), local).clock(clock).build().unwrap();
    store.set(Mode::Mute);
    assert_eq!(take(&failover, 5).await, 5);
    assert_eq!(failover.state(), State::Open);
    close(&failover, &store).await;
    let decision = failover.decide(b"user", 1).await.unwrap();
    assert_eq!((decision.policy, decision.remaining), ("store", 994));
    assert_eq!(failover.fallback().peek("user").remaining, 994);
}

#[tokio::test(start_paused = true)]
async fn quota_is_not_exceeded_while_the_primary_recovers() {
    let clock = clock();
    let (store, local) = pair(SLOW, &clock);
    let failover = Failover::builder(store.clone(), local).clock(clock).build().unwrap();
    store.set(FAILS);
    assert_eq!(take(&failover, 100).await, 100);
    store.set(WORKS);
    sleep(COOL_OFF).await;
    assert_eq!(take(&failover, 2_000).await, 900);
}

/// Simulates two hours of overload while the primary's clock runs one percent fast. The primary thus admits permits
/// faster than the fallback refills them.
#[tokio::test(start_paused = true)]
async fn clock_drift_does_not_build_up_debt() {
    const HOURS: u64 = 2;
    let (there, here) = (ManualClock::new(), ManualClock::new());
    let quota = Quota::per_second(10).burst(100);
    let store = Scripted::new(Limiter::local_with_clock(quota, there.clone()));
    store.set(Mode::After(Duration::ZERO));
    let local = Limiter::local_with_clock(quota, here.clone());
    let failover = Failover::builder(store.clone(), local).clock(here.clone()).build().unwrap();
    let mut admitted = 0;
    for _ in 0..HOURS * 3_600 * 20 {
        here.advance(Duration::from_micros(50_000));
        there.advance(Duration::from_micros(50_500));
        admitted += take(&failover, 1).await;
    }
    // Because of its fast clock, the primary admits 720 additional permits, which is about seven bursts.
    assert!(admitted > 100 + HOURS * 36_000 + 700, "{admitted}");
    store.set(FAILS);
    while failover.state() != State::Open {
        let _answer = failover.decide(b"other", 0).await.unwrap();
    }
    let wait = failover.decide(b"user", 1).await.unwrap().retry_after.unwrap_or_default();
    assert!(wait <= Duration::from_millis(500), "a client has to wait {wait:?}");
}

/// Two replicas share a fallback, and only one of them can reach the primary. To keep their total within the quota, the
/// fallback must also count what the primary admits.
#[tokio::test(start_paused = true)]
async fn cut_off_replica_does_not_exceed_the_shared_quota() {
    let quota = Quota::per_second(100).burst(50);
    let clock = clock();
    let (store, gossip) = pair(quota, &clock);
    let unreachable = Scripted::new(store.limiter());
    store.set(Mode::After(Duration::ZERO));
    unreachable.set(FAILS);
    let replica =
        |store: &Scripted| Failover::builder(store.clone(), gossip.clone()).clock(clock.clone()).build().unwrap();
    let (healthy, cut_off) = (replica(&store), replica(&unreachable));
    let (begin, mut admitted) = (Instant::now(), 0);
    for call in 0..20_000 {
        sleep_until(begin + Duration::from_millis(call)).await;
        admitted += take(if call % 2 == 0 { &healthy } else { &cut_off }, 1).await;
    }
    let central = 50.0 + 100.0 * 20.0;
    let ratio = admitted as f64 / central;
    assert!((0.95..=1.05).contains(&ratio), "{ratio}");
}

/// Three replicas receive ten times the quota for thirty seconds. The primary is down for ten seconds, and loses its
/// data. One shared fallback limiter simulates gossip between the replicas.
#[tokio::test(start_paused = true)]
async fn three_replicas_share_one_quota() {
    let shared = three_replicas(true).await;
    assert!((0.95..=1.05).contains(&shared), "{shared}");
    // For comparison: if each replica has its own fallback, the replicas together admit far more than the quota.
    let each = three_replicas(false).await;
    assert!(each > 1.5, "{each}");
}

/// Returns the number of admitted requests, divided by what one central bucket would admit.
async fn three_replicas(gossip: bool) -> f64 {
    let quota = Quota::per_second(100).burst(50);
    let clock = clock();
    let (store, local) = pair(quota, &clock);
    let replicas: Vec<_> = (0..3)
        .map(|_| {
            let alone = Limiter::local_with_clock(quota, clock.clone());
            let fallback = if gossip { local.clone() } else { alone };
            Failover::builder(store.clone(), fallback).clock(clock.clone()).build().unwrap()
        })
        .collect();
    let (begin, mut admitted) = (Instant::now(), 0);
    store.set(Mode::After(Duration::ZERO));
    for call in 0..30_000_usize {
        // One request is sent each millisecond.
        sleep_until(begin + Duration::from_millis(call as u64)).await;
        match call {
            10_000 => store.set(FAILS),
            20_000 => store.restart(Limiter::local_with_clock(quota, clock.clone()), Mode::After(Duration::ZERO)),
            _ => {}
        }
        admitted += take(&replicas[call % 3], 1).await;
    }
    assert!(replicas.iter().all(|replica| replica.state() == State::Closed && replica.stats().openings == 1));
    admitted as f64 / (50.0 + 100.0 * 30.0)
}
