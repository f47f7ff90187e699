//! Tests of each rule of the breaker, and of its invariants under random events.

use proptest::prelude::*;

use super::*;

const COOL_OFF: Duration = Duration::from_secs(5);
const MAX_COOL_OFF: Duration = Duration::from_secs(60);
const LEASE: Duration = Duration::from_millis(100);

fn at(millis: u64) -> Timestamp {
    Timestamp::from_millis(millis)
}

fn breaker() -> Breaker {
    Breaker::new(COOL_OFF, LEASE / 2)
}

fn ticket(breaker: &mut Breaker, now: Timestamp) -> Ticket {
    breaker.ask(now).0.expect("a ticket")
}

/// Reports failures until the breaker opens.
fn open(breaker: &mut Breaker, now: Timestamp) {
    while breaker.state() != State::Open {
        let ticket = ticket(breaker, now);
        breaker.failed(ticket, now, 0);
    }
}

/// Reports successful probes until the breaker closes.
fn close(breaker: &mut Breaker, now: Timestamp) {
    while breaker.state() != State::Closed {
        let ticket = ticket(breaker, now);
        breaker.succeeded(ticket, now);
    }
}

/// Returns how long the breaker stays open.
fn cool_off(breaker: &Breaker, now: Timestamp) -> Duration {
    breaker.fallback_until().map_or(Duration::ZERO, |until| until.saturating_since(now))
}

#[test]
fn breaker_opens_after_consecutive_failures() {
    let mut breaker = breaker();
    for _ in 0..4 {
        let ticket = ticket(&mut breaker, at(0));
        assert_eq!(breaker.failed(ticket, at(0), 0), None);
    }
    let last = ticket(&mut breaker, at(0));
    assert_eq!(breaker.failed(last, at(0), 0), Some(Change { from: State::Closed, to: State::Open }));
    assert_eq!(breaker.ask(at(4_999)), (None, None));
}

#[test]
fn breaker_tolerates_25_percent_failures_but_not_50() {
    let mut seldom = breaker();
    let mut often = breaker();
    for call in 0..1_000 {
        let rare_ticket = ticket(&mut seldom, at(call));
        let often_ticket = Ticket(0);
        if call % 4 == 0 {
            seldom.failed(rare_ticket, at(call), 0)
        } else {
            seldom.succeeded(rare_ticket, at(call))
        };
        if call % 2 == 0 {
            often.failed(often_ticket, at(call), 0)
        } else {
            often.succeeded(often_ticket, at(call))
        };
    }
    assert_eq!((seldom.state(), often.state()), (State::Closed, State::Open));
}

#[test]
fn only_one_probe_runs_at_a_time_after_the_cool_off() {
    let mut breaker = breaker();
    open(&mut breaker, at(0));
    let (probe, change) = breaker.ask(at(5_000));
    assert_eq!(change, Some(Change { from: State::Open, to: State::HalfOpen }));
    for _ in 0..100 {
        assert_eq!(breaker.ask(at(5_050)), (None, None));
    }
    assert_eq!(breaker.succeeded(probe.expect("a probe"), at(5_050)), None);
    assert!(breaker.ask(at(5_050)).0.is_some());
}

#[test]
fn breaker_closes_after_consecutive_successful_probes() {
    let mut breaker = breaker();
    open(&mut breaker, at(0));
    for _ in 0..2 {
        let probe = ticket(&mut breaker, at(5_000));
        assert_eq!(breaker.succeeded(probe, at(5_000)), None);
    }
    let probe = ticket(&mut breaker, at(5_000));
    assert_eq!(breaker.failed(probe, at(5_000), 0), Some(Change { from: State::HalfOpen, to: State::Open }));
    for change in [None, None, Some(Change { from: State::HalfOpen, to: State::Closed })] {
        let probe = ticket(&mut breaker, at(10_000));
        assert_eq!(breaker.succeeded(probe, at(10_000)), change);
    }
}

#[test]
fn next_call_replaces_an_abandoned_probe() {
    let mut breaker = breaker();
    open(&mut breaker, at(0));
    let probe = ticket(&mut breaker, at(5_000));
    breaker.abandoned(probe);
    let next = ticket(&mut breaker, at(5_001));
    // The result of the abandoned probe is ignored.
    assert_eq!(breaker.failed(probe, at(5_001), 0), None);
    breaker.abandoned(probe);
    assert_eq!(breaker.ask(at(5_001)), (None, None), "the second probe is under way");
    breaker.succeeded(next, at(5_002));
    assert!(breaker.ask(at(5_002)).0.is_some());
}

#[test]
fn probe_without_a_result_expires() {
    let mut breaker = breaker();
    open(&mut breaker, at(0));
    let _lost = ticket(&mut breaker, at(5_000));
    assert_eq!(breaker.ask(at(5_099)), (None, None));
    assert!(breaker.ask(at(5_100)).0.is_some());
}

#[test]
fn stale_results_are_ignored_after_a_state_change() {
    let mut breaker = breaker();
    let early = ticket(&mut breaker, at(0));
    open(&mut breaker, at(1));
    assert_eq!(breaker.succeeded(early, at(2)), None);
    assert_eq!(breaker.state(), State::Open);
    let _probe = ticket(&mut breaker, at(5_001));
    for _ in 0..10 {
        assert_eq!(breaker.succeeded(early, at(5_002)), None);
    }
    assert_eq!(breaker.state(), State::HalfOpen);
    breaker.abandoned(_probe);
    close(&mut breaker, at(5_003));
    for _ in 0..10 {
        assert_eq!(breaker.failed(early, at(5_004), 0), None);
    }
    assert_eq!(breaker.state(), State::Closed);
}

#[test]
fn jitter_shortens_the_cool_off_by_up_to_a_fifth() {
    for (random, expected) in [(0, 5.0), (u64::MAX / 2, 4.5), (u64::MAX, 4.0)] {
        let mut breaker = breaker();
        while breaker.state() == State::Closed {
            let ticket = ticket(&mut breaker, at(0));
            breaker.failed(ticket, at(0), random);
        }
        let wait = cool_off(&breaker, at(0)).as_secs_f64();
        assert!((wait - expected).abs() < 1e-6, "{wait}");
    }
}

#[test]
fn cool_off_doubles_only_while_the_primary_flaps() {
    let mut breaker = breaker();
    let mut now = at(0);
    for expected in [5, 10, 20, 40, 60, 60] {
        open(&mut breaker, now);
        let wait = cool_off(&breaker, now);
        assert_eq!(wait, Duration::from_secs(expected));
        now = now.saturating_add(wait);
        close(&mut breaker, now);
        now = now.saturating_add(Duration::from_millis(500));
    }
    now = now.saturating_add(Duration::from_secs(60));
    open(&mut breaker, now);
    assert_eq!(cool_off(&breaker, now), Duration::from_secs(5));
}

#[test]
fn long_outage_does_not_increase_the_cool_off() {
    let mut breaker = breaker();
    open(&mut breaker, at(0));
    let mut now = at(5_000);
    for _ in 0..100 {
        let probe = ticket(&mut breaker, now);
        breaker.failed(probe, now, 0);
        assert_eq!(cool_off(&breaker, now), Duration::from_secs(5));
        now = now.saturating_add(Duration::from_secs(5));
    }
}

/// The primary alternates between up and down every half second, for ten minutes at a hundred calls per second.
#[test]
fn breaker_rarely_changes_its_state_if_the_primary_flaps() {
    let mut breaker = breaker();
    let mut changes = 0;
    for millis in (0..600_000).step_by(10) {
        let up = (millis / 500) % 2 == 0;
        let (ticket, change) = breaker.ask(at(millis));
        let Some(ticket) = ticket else { continue };
        let random = millis.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let result =
            if up { breaker.succeeded(ticket, at(millis)) } else { breaker.failed(ticket, at(millis), random) };
        changes += u32::from(change.is_some()) + u32::from(result.is_some());
    }
    // The primary changes between failing and working 1,200 times. The breaker must change its state far less often.
    assert!((10..120).contains(&changes), "{changes} changes of state");
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Ask,
    /// One of the running calls succeeds. The `usize` selects this call.
    Succeed(usize),
    Fail(usize, u64),
    Abandon(usize),
    /// The caller never reports a result.
    Forget(usize),
    Pass(u64),
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        6 => Just(Event::Ask),
        2 => any::<usize>().prop_map(Event::Succeed),
        4 => (any::<usize>(), any::<u64>()).prop_map(|(call, random)| Event::Fail(call, random)),
        1 => any::<usize>().prop_map(Event::Abandon),
        1 => any::<usize>().prop_map(Event::Forget),
        3 => (0..8_000_u64).prop_map(Event::Pass),
    ]
}

proptest! {
    #[test]
    #[ignore = "takes seconds"]
    fn invariants_hold_under_random_events(events in prop::collection::vec(event(), 1..400)) {
        let mut breaker = breaker();
        // `calls` holds `(ticket, is_probe)` for each call in flight.
        let (mut now, mut calls, mut lease) = (at(1), Vec::<(Ticket, bool)>::new(), at(0));
        for event in events {
            let (before, fallback_until, current) = (breaker.state(), breaker.fallback_until(), breaker.current);
            let pick = |calls: &mut Vec<(Ticket, bool)>, call: usize| (!calls.is_empty()).then(|| calls.swap_remove(call % calls.len()));
            match event {
                Event::Pass(millis) => now = now.saturating_add(Duration::from_millis(millis)),
                Event::Ask => {
                    let (ticket, change) = breaker.ask(now);
                    match fallback_until {
                        None => prop_assert_eq!((ticket, change), (Some(current), None)),
                        Some(until) if now < until => prop_assert_eq!((ticket, change), (None, None)),
                        Some(_) => {
                            prop_assert!(ticket.is_some_and(|ticket| ticket != current));
                            let in_flight = calls.contains(&(current, true));
                            prop_assert!(!in_flight || now >= lease, "two probes at the same time");
                            lease = now.saturating_add(LEASE);
                        }
                    }
                    calls.extend(ticket.map(|ticket| (ticket, fallback_until.is_some())));
                }
                Event::Forget(call) => drop(pick(&mut calls, call)),
                Event::Abandon(call) => if let Some((ticket, _)) = pick(&mut calls, call) {
                    breaker.abandoned(ticket);
                    prop_assert_eq!(breaker.state(), before);
                },
                Event::Succeed(call) => if let Some((ticket, is_probe)) = pick(&mut calls, call) {
                    let change = breaker.succeeded(ticket, now);
                    prop_assert!(ticket == current || change.is_none());
                    // Only a successful probe closes the breaker.
                    prop_assert!(change.is_none() || is_probe && breaker.state() == State::Closed);
                },
                Event::Fail(call, random) => if let Some((ticket, _)) = pick(&mut calls, call) {
                    let change = breaker.failed(ticket, now, random);
                    prop_assert!(ticket == current || change.is_none());
                    if change.is_some() {
                        let wait = cool_off(&breaker, now);
                        prop_assert_eq!(breaker.state(), State::Open);
                        prop_assert!(wait >= COOL_OFF * 4 / 5 && wait <= MAX_COOL_OFF, "{:?}", wait);
                    }
                },
            }
            // The breaker never gets stuck: after the longest cool-off it allows a call, even if all results are lost.
            let mut later = breaker.clone();
            let soon = now.saturating_add(MAX_COOL_OFF);
            prop_assert!(later.ask(soon).0.is_some());
        }
    }

    #[test]
    fn enough_failures_in_a_row_always_open_the_breaker(successes in 0..50_u32) {
        let mut breaker = breaker();
        for _ in 0..successes {
            breaker.succeeded(Ticket(0), at(0));
        }
        for failure in 1..=5 {
            let change = breaker.failed(Ticket(0), at(0), 0);
            prop_assert_eq!(change.is_some(), failure == 5);
        }
    }
}
