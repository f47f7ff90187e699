//! Captures log output in memory.

use std::sync::{Arc, Mutex};

/// A log in memory. Clones share the same log.
#[derive(Clone, Default)]
pub struct Log(Arc<Mutex<Vec<u8>>>);

impl std::io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().expect("not poisoned").extend(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl Log {
    /// Writes the events of this thread to the log, until the returned guard is dropped.
    pub fn capture_thread(&self) -> impl Sized + use<> {
        self.capture_thread_up_to(tracing::Level::INFO)
    }

    /// Like [`capture_thread`](Self::capture_thread), with another level of detail.
    pub fn capture_thread_up_to(&self, level: tracing::Level) -> impl Sized + use<> {
        // With a single subscriber, `tracing` would let the threads of other tests disable a shared log statement.
        let second = tracing::Dispatch::new(tracing_subscriber::registry());
        let writer = self.clone();
        let subscriber = tracing_subscriber::fmt()
            .with_max_level(level)
            .with_ansi(false)
            .with_writer(move || writer.clone())
            .finish();
        (tracing::subscriber::set_default(subscriber), second)
    }

    /// Removes and returns all text that was written so far.
    pub fn take(&self) -> String {
        let written = std::mem::take(&mut *self.0.lock().expect("not poisoned"));
        String::from_utf8(written).expect("a log is text")
    }

    /// Returns all text that was written so far.
    pub fn text(&self) -> String {
        String::from_utf8(self.0.lock().expect("not poisoned").clone()).expect("a log is text")
    }
}
