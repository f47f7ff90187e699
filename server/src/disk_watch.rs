//! The report of a read that does not end. A hanging disk returns no error, and stops the thread that could log one.

use std::{io, sync::Arc, time::Duration};

use parking_lot::Mutex;

use crate::tasks;

/// A read hangs once it has run for this many seconds.
const LONGEST_READ: u32 = 10;

pub(crate) struct DiskWatch {
    /// For how many seconds the current read has run. Unlike a clock, this count stands still while the process is paused.
    seconds: Arc<Mutex<Option<u32>>>,
}

impl DiskWatch {
    /// Starts a thread that logs a hang of the `files`, and calls `mark_stale` each second while it lasts.
    pub(crate) fn start(files: String, mark_stale: impl Fn() + Send + 'static) -> io::Result<Self> {
        let seconds = Arc::<Mutex<Option<u32>>>::default();
        let watched = Arc::clone(&seconds);
        let mut was_hanging = false;
        tasks::every("disk", Duration::from_secs(1), move || {
            let is_hanging = watched.lock().as_mut().is_some_and(|seconds| {
                *seconds = seconds.saturating_add(1);
                *seconds > LONGEST_READ
            });
            if is_hanging {
                mark_stale();
            }
            match (was_hanging, is_hanging) {
                (false, true) => {
                    tracing::error!(files, "reading files hangs; keeping the previous ones; check the disk");
                }
                (true, false) => tracing::info!(files, "reading files works again"),
                (false, false) | (true, true) => {}
            }
            was_hanging = is_hanging;
        })?;
        Ok(Self { seconds })
    }

    pub(crate) fn during<T>(&self, read: impl FnOnce() -> T) -> T {
        *self.seconds.lock() = Some(0);
        let result = read();
        *self.seconds.lock() = None;
        result
    }
}
