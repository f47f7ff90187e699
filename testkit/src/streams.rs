//! Streams that spend their tokens one by one, without a server.

use std::time::Duration;

use peerlimit::{Configured, Quota, Reservation, SpendError, Window};
use tokio::time::{Instant, sleep};

/// The size of a piece, as in the guide.
pub const PIECE: u64 = 50;
/// The time between two tokens.
pub const GAP: Duration = Duration::from_millis(20);

/// Stands for a month that does not end during a test.
pub const fn yearly(tokens: u64) -> Quota {
    Quota::per_calendar(tokens, Window::Year)
}

/// Returns the reservation of a request that must be admitted.
pub async fn open(limit: &Configured, key: &str) -> Reservation {
    let (decision, budget) = limit.meter(key, PIECE).await.unwrap();
    assert!(decision.allowed, "{key}: {decision:?}");
    budget
}

/// How a [`stream`] has ended.
#[derive(Debug, Default)]
pub struct Ended {
    pub sent: u64,
    pub error: Option<SpendError>,
    /// The time of the longest call of `spend`.
    pub longest_wait: Duration,
}

/// Spends a token in each [`GAP`], until it has sent `length` tokens or gets an error.
pub async fn stream(budget: Reservation, length: u64) -> Ended {
    let mut ended = Ended::default();
    while ended.sent < length {
        let began = Instant::now();
        ended.error = budget.spend(1).await.err();
        ended.longest_wait = ended.longest_wait.max(began.elapsed());
        if ended.error.is_some() {
            break;
        }
        ended.sent += 1;
        sleep(GAP).await;
    }
    ended
}
