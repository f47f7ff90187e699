//! Tests a primary that fails and recovers once a second, in virtual time.

use std::time::Duration;

use peerlimit::{
    Limiter, Quota, RateLimiter,
    stores::failover::{Failover, State},
};
use tokio::time::{Instant, sleep, sleep_until};

use super::scripted::{FAILS, Mode, Scripted, clock, pair};

const QUOTA: Quota = Quota::per_second(100).burst(50);
const MINUTES: u64 = 5;

/// Sends five times the quota for five minutes, while the primary is down for half of each second. The returned `f64`
/// is the number of admitted requests, divided by what one central bucket would admit.
async fn flap(down: Mode) -> (Scripted, Failover<Scripted, Limiter>, f64) {
    let clock = clock();
    let (store, local) = pair(QUOTA, &clock);
    let failover = Failover::builder(store.clone(), local).clock(clock).build().unwrap();
    let (begin, mut admitted) = (Instant::now(), 0);
    for call in 0..MINUTES * 60 * 500 {
        sleep_until(begin + Duration::from_millis(2) * u32::try_from(call).unwrap()).await;
        match call % 500 {
            0 => store.set(Mode::After(Duration::ZERO)),
            250 => store.set(down),
            _ => {}
        }
        // No call fails, and none waits longer than the timeout.
        let asked = Instant::now();
        admitted += u64::from(failover.decide(b"user", 1).await.unwrap().allowed);
        assert!(asked.elapsed() <= Duration::from_millis(51), "{:?}", asked.elapsed());
    }
    let central = 50.0 + 100.0 * 60.0 * MINUTES as f64;
    (store, failover, admitted as f64 / central)
}

#[tokio::test(start_paused = true)]
async fn breaker_rarely_changes_its_state_if_the_primary_flaps() {
    for down in [FAILS, Mode::Hangs] {
        let (store, failover, admitted) = flap(down).await;
        let stats = failover.stats();
        // The primary fails 300 times. The breaker opens only a few times, because its cool-off grows from 5 seconds to
        // a minute.
        assert!((3..=12).contains(&stats.openings), "{down:?}: {stats:?}");
        assert!((0.98..=1.01).contains(&admitted), "{down:?}: {admitted} of one bucket");
        // Once the primary stops failing, it is used again.
        store.set(Mode::After(Duration::ZERO));
        sleep(Duration::from_secs(60)).await;
        for _ in 0..4 {
            let _answer = failover.decide(b"other", 1).await.unwrap();
        }
        assert_eq!(failover.state(), State::Closed);
    }
}
