//! Processes of the example `playground`.

use std::{
    io::{BufRead, BufReader},
    process::{Child, Command, ExitStatus, Stdio},
    time::{Duration, Instant},
};

use peerlimit_testkit::examples::example;
use tokio::sync::{Semaphore, SemaphorePermit};

/// Limits the tests to four playgrounds at a time. On a machine with few cores, more playgrounds would run too slowly
/// for the tests.
static ROOM: Semaphore = Semaphore::const_new(4);
/// How long to wait for a condition. On a busy machine, it can take a minute until a number on the page is stable.
pub(crate) const DEADLINE: Duration = Duration::from_secs(300);

/// A running playground. Dropping this value kills the process.
#[derive(Debug)]
pub(crate) struct Playground {
    child: Child,
    /// Host and port of the page.
    pub(crate) addr: String,
    _room: SemaphorePermit<'static>,
}

impl Playground {
    /// Starts a playground on a free port, with `args` as additional arguments.
    pub(crate) async fn start(args: &[&str]) -> Self {
        let room = ROOM.acquire().await.unwrap();
        let mut command = Command::new(example("playground"));
        let mut child = command.args(["--port", "0"]).args(args).stdout(Stdio::piped()).spawn().unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.take().unwrap()).read_line(&mut line).unwrap();
        let addr = line.strip_prefix("Open http://").and_then(|rest| rest.split(' ').next());
        let addr = addr.unwrap_or_else(|| panic!("unexpected first line of output: {line:?}")).to_owned();
        Self { child, addr, _room: room }
    }

    /// Sends the named signal, such as `TERM`, to the process.
    #[cfg(unix)]
    pub(crate) fn signal(&self, name: &str) {
        let status = Command::new("kill").args(["-s", name, &self.child.id().to_string()]).status().unwrap();
        assert!(status.success(), "kill -s {name}: {status}");
    }

    /// Waits until the process has ended.
    pub(crate) async fn wait(&mut self) -> ExitStatus {
        let begin = Instant::now();
        loop {
            if let Some(status) = self.child.try_wait().unwrap() {
                return status;
            }
            assert!(begin.elapsed() < DEADLINE, "the playground did not end");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

impl Drop for Playground {
    fn drop(&mut self) {
        // Ignore an error of `kill`: the process may already have ended.
        let _ended = self.child.kill();
        let _status = self.child.wait();
    }
}
