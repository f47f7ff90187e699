//! Periodic work, which continues after a panic.

use std::{
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    thread,
    time::Duration,
};

use metrics::{counter, describe_counter};

const PANICS: &str = "peerlimit_server_task_panics_total";

/// Calls `work` after each `pause`, until the process ends. It has its own thread, so it may block.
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
