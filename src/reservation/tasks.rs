//! The tasks of corrections that a limiter does not answer immediately.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::{runtime::Handle, task::JoinHandle};

use crate::spare_runtime::spare_runtime;

/// Calls the limiters, which may need a runtime. The future awaits their answers.
pub(crate) type Calls = Box<dyn FnOnce() -> Pin<Box<dyn Future<Output = ()> + Send>> + Send>;

/// The runtime in which a request was admitted, if any. It makes the corrections that begin outside of a runtime.
#[derive(Clone, Default)]
pub(crate) struct Home(Option<Handle>);

impl Home {
    pub(crate) fn current() -> Self {
        Self(Handle::try_current().ok())
    }

    /// Spawns a task for the calls. If no runtime can start, skips them, so the reserved permits stay charged.
    pub(crate) fn spawn(&self, calls: Calls) -> Settling {
        // The limiters get their calls before the task starts, so that `close` can wait for them.
        let is_thread_ending = match Handle::try_current() {
            Ok(current) => return Settling(vec![current.spawn(calls())]),
            Err(error) => error.is_thread_local_destroyed(),
        };
        match self.0.clone().map_or_else(spare_runtime, Ok) {
            // A thread that is ending cannot enter a runtime.
            Ok(runtime) if is_thread_ending => Settling(vec![runtime.spawn(async { calls().await })]),
            Ok(runtime) => {
                let _entered = runtime.enter();
                Settling(vec![runtime.spawn(calls())])
            }
            Err(error) => {
                tracing::warn!(%error, "cannot start a thread to settle a reservation; keeping the estimated cost");
                Settling(Vec::new())
            }
        }
    }
}

/// The future returned by [`Reservation::settle`](super::Reservation::settle). Dropping it does not cancel the correction.
#[derive(Debug)]
pub struct Settling(pub(super) Vec<JoinHandle<()>>);

impl Settling {
    /// Returns whether there is no task to wait for.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Future for Settling {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        while let Some(task) = self.0.last_mut() {
            // An error means that the runtime was shut down or that the limiter panicked. Neither can be handled here.
            let _ended = ready!(Pin::new(task).poll(cx));
            self.0.pop();
        }
        Poll::Ready(())
    }
}
