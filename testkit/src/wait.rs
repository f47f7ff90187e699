//! A helper for synchronous tests that waits for a condition, with a timeout.

use std::{
    thread,
    time::{Duration, Instant},
};

/// Maximum time to wait for a condition.
pub const DEADLINE: Duration = Duration::from_secs(60);
/// Time between two checks of the condition.
const PAUSE: Duration = Duration::from_millis(20);

/// Waits until `condition` holds. Panics if this takes longer than [`DEADLINE`].
pub fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + DEADLINE;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out after {DEADLINE:?} waiting for: {what}");
        thread::sleep(PAUSE);
    }
}
