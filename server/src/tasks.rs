//! Work that may block. It has threads of its own, because tokio's blocking pool panics if the system refuses a thread.

use std::{
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    thread,
    time::Duration,
};

use metrics::{counter, describe_counter};
use tokio::sync::{mpsc, oneshot};

const PANICS: &str = "peerlimit_server_task_panics_total";

/// Calls `work` after each `pause`, until the process ends. It continues after a panic.
///
/// # Errors
///
/// Returns an error if the thread cannot be started.
pub fn every(task: &'static str, pause: Duration, mut work: impl FnMut() + Send + 'static) -> io::Result<()> {
    describe_counter!(PANICS, "Panics of periodic tasks, by task");
    let panics = counter!(PANICS, "task" => task);
    let repeat = move || {
        loop {
            thread::sleep(pause);
            // The panic hook logs the cause.
            if catch_unwind(AssertUnwindSafe(&mut work)).is_err() {
                panics.increment(1);
            }
        }
    };
    thread::Builder::new().name(task.to_owned()).spawn(repeat).map(drop)
}

/// A thread that runs jobs one after the other, until this value is dropped.
pub(crate) struct Worker(mpsc::Sender<Box<dyn FnOnce() + Send>>);

impl Worker {
    pub(crate) fn start(name: &str) -> io::Result<Self> {
        // Further jobs wait with their callers, and so end when a caller leaves.
        let (sender, mut jobs) = mpsc::channel::<Box<dyn FnOnce() + Send>>(1);
        let run = move || {
            while let Some(job) = jobs.blocking_recv() {
                // The panic hook logs the cause, and the job's caller gets an error.
                let _reported = catch_unwind(AssertUnwindSafe(job));
            }
        };
        thread::Builder::new().name(name.to_owned()).spawn(run).map(|_detached| Self(sender))
    }

    /// Returns the result of `job`, or an error if it panics.
    pub(crate) async fn run<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        let (sender, result) = oneshot::channel();
        // A failure to send drops the job, and so fails the wait for its result.
        let _reported = self.0.send(Box::new(move || drop(sender.send(job())))).await;
        result.await.map_err(|_| io::Error::other("the task has panicked"))
    }
}
