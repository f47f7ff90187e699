//! A tokio runtime for the background tasks and the timers of callers that use another executor, or none.

use std::{future::pending, io, process, sync::mpsc, thread};

use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle};

/// Returns the runtime of this process. Its thread starts with the first call, and never ends.
pub(crate) fn spare_runtime() -> io::Result<Handle> {
    /// The runtime, and the id of its process. The child of a fork lacks the thread.
    static SPARE: Mutex<Option<(Handle, u32)>> = Mutex::new(None);
    let mut spare = SPARE.lock();
    if let Some((handle, _)) = spare.as_ref().filter(|(_, process)| *process == process::id()) {
        return Ok(handle.clone());
    }
    let (sender, result) = mpsc::channel();
    // Sending cannot fail, because the caller waits for the result.
    let run = move || match Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => {
            let _received = sender.send(Ok(runtime.handle().clone()));
            runtime.block_on(pending::<()>());
        }
        Err(error) => drop(sender.send(Err(error))),
    };
    thread::Builder::new().name("peerlimit-tasks".into()).spawn(run)?;
    let handle = result.recv().map_err(|_| io::Error::other("the thread has panicked"))??;
    *spare = Some((handle.clone(), process::id()));
    Ok(handle)
}
