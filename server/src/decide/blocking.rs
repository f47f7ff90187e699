//! Changes of the plans that a request waits for. They may visit all keys, so they leave the runtime's threads.

use std::{sync::Arc, thread};

use tokio::sync::{Mutex, oneshot};

use super::RequestError;

/// Runs one job at a time, each on a new thread.
///
/// If the host is at its limit of processes, tokio's blocking pool panics, or queues a job that no thread takes.
#[derive(Debug, Default)]
pub(super) struct Blocking {
    /// Held while a job runs, even if its caller has given up. So a burst of requests needs only one thread.
    turn: Arc<Mutex<()>>,
}

impl Blocking {
    /// Returns the result of a job, or an error if the job panics.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> T + Clone + Send + 'static,
    ) -> Result<T, RequestError> {
        let turn = Arc::new(Arc::clone(&self.turn).lock_owned().await);
        let (sender, result) = oneshot::channel();
        let on_thread = {
            let turn = Arc::clone(&turn);
            let job = job.clone();
            move || {
                let _caller_may_be_gone = sender.send(job());
                drop(turn);
            }
        };
        match thread::Builder::new().name("plans".into()).spawn(on_thread) {
            Ok(_detached) => result.await.map_err(|_| RequestError::internal("its thread has panicked")),
            // This delays other requests, but after an error, the proxy may admit this request without a limit.
            Err(_no_thread) => Ok(job()),
        }
    }
}
