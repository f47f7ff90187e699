//! The tasks of calls that a limiter does not answer immediately.

use std::{
    mem::DropGuard,
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::{runtime::Handle, task::JoinHandle};

use crate::spare_runtime::spare_runtime;

/// Calls the limiters, which may need a runtime. The future awaits their answers.
pub(crate) type Calls<T = ()> = Box<dyn FnOnce() -> Pin<Box<dyn Future<Output = T> + Send>> + Send>;

/// The runtime in which a request was admitted, if any. It makes the corrections that begin outside of a runtime.
#[derive(Clone)]
pub(super) struct Home(Option<Handle>);

impl Home {
    pub(super) fn current() -> Self {
        Self(Handle::try_current().ok())
    }

    /// Spawns a task for the calls. If no runtime can start, skips them, so the reserved permits stay charged.
    pub(super) fn spawn(&self, calls: Calls) -> Settling {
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

/// Awaits a call. The call moves to a task only if this future is dropped while it waits, because the caller may block
/// the thread on which a task would run.
// Test: `disconnect_at_any_step_of_a_refusal_refunds_each_limit_once`.
pub(crate) async fn finish_if_dropped<T: 'static>(call: Pin<Box<dyn Future<Output = T> + Send>>) -> T {
    let mut call = DropGuard::new(call, |call| drop(in_background(Box::new(|| call))));
    let answer = call.as_mut().await;
    drop(DropGuard::dismiss(call));
    answer
}

/// Makes the calls in a task, also outside of a runtime.
pub(crate) fn in_background<T: 'static>(calls: Calls<T>) -> Settling {
    let without_answer = |answer: Pin<Box<dyn Future<Output = T> + Send>>| async { drop(answer.await) };
    Home::current().spawn(Box::new(move || Box::pin(without_answer(calls()))))
}

/// The future returned by [`Reservation::settle`](super::Reservation::settle). Dropping it does not cancel the correction.
#[derive(Debug)]
pub struct Settling(pub(crate) Vec<JoinHandle<()>>);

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
