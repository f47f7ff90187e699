use std::time::Instant;

use super::*;

#[test]
fn clock_matches_std_instant_while_the_host_is_awake() {
    let before = Instant::now();
    let start = uptime();
    std::thread::sleep(Duration::from_millis(20));
    let measured = uptime() - start;
    assert!(measured <= before.elapsed(), "{measured:?}");
    // Expect about 20 ms, or less if the clock is coarse. A loose bound of 1 ms is enough to catch a wrong unit.
    assert!(measured > Duration::from_millis(1), "{measured:?}");
}

#[test]
fn new_clock_can_represent_times_before_its_creation() {
    let now = Clock::system().now();
    let year = Duration::from_secs(365 * 24 * 60 * 60);
    assert_eq!(now.saturating_since(now.saturating_sub(year)), year);
}

#[test]
fn time_stays_monotonic_if_the_system_clock_jumps_back() {
    let latest = AtomicU64::new(0);
    let at = |secs: f64| (secs * 1e9) as u64;
    assert_eq!(monotonic(&latest, at(10.0)), at(10.0));
    assert_eq!(monotonic(&latest, at(8.4)), at(10.0));
    assert_eq!(monotonic(&latest, at(10.1)), at(10.1));
    // The time may go back by less than a millisecond, because `latest` is updated at most once per millisecond.
    assert_eq!(monotonic(&latest, at(10.1) + 999_999), at(10.1) + 999_999);
    assert_eq!(monotonic(&latest, at(10.1) + 1), at(10.1) + 1);
}

#[test]
fn clock_keeps_running_after_a_reset_of_the_counter() {
    let clock = System::new();
    let reset_at = clock.counter.raw();
    let after_reset = |counter: &quanta::Clock| counter.raw().saturating_sub(reset_at);
    let mut before = clock.now();
    for _ in 0..3 {
        std::thread::sleep(Duration::from_millis(10));
        let now = clock.read(after_reset);
        assert!(now >= before + 5_000_000, "the clock went from {before} to {now}");
        before = now;
    }
}
