//! Timers for callers on any executor, or on none.

use std::time::Duration;

use tokio::{runtime::Handle, time::Sleep};

use crate::spare_runtime::spare_runtime;

use super::threads::block_on;

/// Starts a timer on the caller's tokio runtime, or else on the spare one.
///
/// # Panics
///
/// Panics if the caller's runtime has no timers, or if the thread of the spare runtime cannot start.
pub(super) fn sleep(time: Duration) -> Sleep {
    let runtime = Handle::try_current().unwrap_or_else(|_| spare());
    let _entered = runtime.enter();
    tokio::time::sleep(time)
}

/// Blocks until a future has completed. Its timers run on the spare runtime, because the blocked thread may be the one
/// that drives the caller's runtime.
///
/// # Panics
///
/// Panics if the thread of the spare runtime cannot start.
pub(crate) fn block_on_with_timers(work: impl Future<Output = ()>) {
    let runtime = spare();
    let _entered = runtime.enter();
    block_on(work, Duration::MAX);
}

#[allow(clippy::expect_used, reason = "a wait without a timer would never end")]
fn spare() -> Handle {
    spare_runtime().expect("cannot start a thread for the timers of a wait")
}
