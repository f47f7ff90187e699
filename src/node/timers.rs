//! Timers for callers on any executor, or on none.
//!
//! A timer runs on the caller's tokio runtime, or else on the runtime of its node, or else on the spare one.

use std::{cell::Cell, time::Duration};

use tokio::{runtime::Handle, sync::watch, task::JoinSet, time::Sleep};

use crate::spare_runtime::spare_runtime;

use super::threads::block_on;

thread_local! {
    /// Whether this thread is inside [`block_on_with_timers`]. tokio offers no way to leave the context of a runtime.
    static IS_BLOCKED: Cell<bool> = const { Cell::new(false) };
}

/// The timers of a node's runtime. They spare a caller that only asks for its turn the thread of the spare runtime.
pub(super) struct NodeTimers {
    runtime: Handle,
    is_running: watch::Sender<bool>,
}

impl NodeTimers {
    pub(super) fn new(runtime: Handle) -> Self {
        Self { runtime, is_running: watch::Sender::new(true) }
    }

    pub(super) fn set_running(&self, is_running: bool) {
        self.is_running.send_if_modified(|former| std::mem::replace(former, is_running) != is_running);
    }

    /// Returns whether the caller's next timer belongs on this runtime.
    pub(super) fn serve_caller(&self) -> bool {
        callers_runtime().is_none() && *self.is_running.borrow()
    }

    /// Sleeps for `time`, or until the runtime is found to have stalled or ended.
    pub(super) async fn sleep(&self, time: Duration) {
        // The end of a runtime only cancels a task, but makes a timer panic. Dropping the set aborts the task.
        let mut timer = JoinSet::new();
        timer.spawn_on(async move { tokio::time::sleep(time).await }, &self.runtime);
        let mut is_running = self.is_running.subscribe();
        let is_cancelled = tokio::select! {
            biased;
            slept = timer.join_next() => matches!(slept, Some(Err(_))),
            _ = is_running.wait_for(|is_running| !is_running) => false,
        };
        if is_cancelled {
            self.set_running(false);
        }
    }
}

/// Starts a timer on the caller's tokio runtime, or else on the spare one.
///
/// # Panics
///
/// Panics if the caller's runtime has no timers, or if the thread of the spare runtime cannot start.
#[allow(clippy::expect_used, reason = "a wait without a timer would never end")]
pub(super) fn sleep(time: Duration) -> Sleep {
    let runtime = callers_runtime().map_or_else(spare_runtime, Ok);
    let runtime = runtime.expect("cannot start a thread for the timers of a wait");
    let _entered = runtime.enter();
    tokio::time::sleep(time)
}

/// Blocks until a future has completed. Its timers avoid the caller's runtime, because the blocked thread may be the
/// one that drives it.
pub(crate) fn block_on_with_timers(work: impl Future<Output = ()>) {
    struct Restore(bool);
    impl Drop for Restore {
        fn drop(&mut self) {
            IS_BLOCKED.set(self.0);
        }
    }
    let _restore = Restore(IS_BLOCKED.replace(true));
    block_on(work, Duration::MAX);
}

fn callers_runtime() -> Option<Handle> {
    if IS_BLOCKED.get() { None } else { Handle::try_current().ok() }
}
