//! The log. One thread writes it to standard error, so a reader that stalls or ends affects no other thread.

use std::{
    io::{self, Write},
    mem, panic,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    thread,
    time::Duration,
};

use metrics::{counter, describe_counter};
use parking_lot::{Condvar, Mutex};
use tracing::level_filters::LevelFilter;
use tracing_subscriber::{filter::Targets, layer::SubscriberExt as _, util::SubscriberInitExt as _};

use crate::settings::LogFormat;

/// While this many bytes wait for the reader, further lines are dropped.
const MAX_QUEUE: usize = 256 << 10;
/// How long the end of the process waits for the reader.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);
const DROPPED_LINES: &str = "peerlimit_server_log_lines_dropped_total";

static QUEUE: Mutex<Queue> = Mutex::new(Queue { waiting: Vec::new(), is_writing: false, has_writer: false });
/// Notified after each change of [`QUEUE`].
static CHANGED: Condvar = Condvar::new();
/// Guards no other data, so `Relaxed` is enough.
static DROPPED: AtomicU64 = AtomicU64::new(0);

struct Queue {
    /// Whole lines.
    waiting: Vec<u8>,
    is_writing: bool,
    has_writer: bool,
}

/// Installs the subscriber, and a panic hook that uses it. The default hook would wait for the reader.
pub(crate) fn start(level: LevelFilter, format: LogFormat) -> io::Result<()> {
    thread::Builder::new().name("log".to_owned()).spawn(write_lines)?;
    QUEUE.lock().has_writer = true;
    let log = tracing_subscriber::fmt().with_max_level(level).with_writer(|| Lines);
    // At `debug`, other crates would log each frame of HTTP/2. The target is a prefix, and also matches the server.
    let others = if level == LevelFilter::DEBUG { LevelFilter::INFO } else { level };
    let targets = Targets::new().with_default(others).with_target("peerlimit", level);
    match format {
        LogFormat::Text => log.with_ansi(false).finish().with(targets).init(),
        LogFormat::Json => log.json().flatten_event(true).finish().with(targets).init(),
    }
    panic::set_hook(Box::new(|panic| {
        let backtrace = std::backtrace::Backtrace::capture();
        tracing::error!(panic = ?panic.to_string(), %backtrace, "thread panicked");
    }));
    Ok(())
}

/// Appends `last` to the log, and waits a short time until all of it is written.
pub(crate) fn finish(last: &str) {
    let mut queue = QUEUE.lock();
    if queue.has_writer {
        queue.waiting.extend_from_slice(last.as_bytes());
        CHANGED.notify_all();
        CHANGED.wait_while_for(&mut queue, |queue| queue.is_writing || !queue.waiting.is_empty(), FLUSH_TIMEOUT);
    } else {
        write(last.as_bytes());
    }
}

pub(crate) fn record_metrics() {
    describe_counter!(DROPPED_LINES, "Lines of the log that could not be written");
    counter!(DROPPED_LINES).absolute(DROPPED.load(Relaxed));
}

/// The subscriber's writer. The subscriber passes each line in one call.
struct Lines;

impl Write for Lines {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut queue = QUEUE.lock();
        if queue.waiting.len() < MAX_QUEUE {
            queue.waiting.extend_from_slice(line);
            CHANGED.notify_all();
        } else {
            DROPPED.fetch_add(1, Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn write_lines() {
    let mut reported = 0;
    loop {
        let lines = {
            let mut queue = QUEUE.lock();
            queue.is_writing = false;
            CHANGED.notify_all();
            CHANGED.wait_while(&mut queue, |queue| queue.waiting.is_empty());
            queue.is_writing = true;
            mem::take(&mut queue.waiting)
        };
        let is_written = write(&lines);
        let dropped = DROPPED.load(Relaxed);
        if is_written && dropped != reported {
            tracing::warn!(lines = dropped - reported, "lines of the log were dropped");
            reported = dropped;
        }
    }
}

/// Writes one line at a time, so that those of other processes cannot split it. Returns whether all were written.
fn write(lines: &[u8]) -> bool {
    let lines = lines.split_inclusive(|byte| *byte == b'\n');
    let failed = lines.filter(|line| io::stderr().write_all(line).is_err()).count();
    DROPPED.fetch_add(failed as u64, Relaxed);
    failed == 0
}
