//! Following the files with a port's certificates, token or secrets. Like the rules, they are read again every second.

use anyhow::Context as _;
use metrics::{describe_gauge, gauge};

use crate::{
    disk_watch::DiskWatch,
    reload::{INTERVAL, read_change},
    tasks,
};

const STALE: &str = "peerlimit_server_credentials_stale";

/// A set of files, and the part of the server that uses them.
pub trait Source: Send + 'static {
    /// The name in the log and in metrics.
    const KIND: &'static str;

    /// The content of the files.
    type Content: PartialEq + Send;

    /// Reads the files.
    ///
    /// # Errors
    ///
    /// Returns the cause for the log, which must not show the content.
    fn read(&self) -> Result<Self::Content, String>;

    /// Replaces the content that is in force.
    ///
    /// # Errors
    ///
    /// Returns an error, and changes nothing, if the new content is invalid.
    fn replace(&self, in_force: &Self::Content, new: &Self::Content) -> anyhow::Result<()>;

    /// Sets the gauges that describe the content. The recorder drops those that are not set regularly.
    fn record(&self, _port: &'static str) {}
}

/// Follows the files until the process ends.
///
/// # Errors
///
/// Returns an error if the thread cannot be started.
pub fn spawn<S: Source>(port: &'static str, source: S, in_force: S::Content) -> anyhow::Result<()> {
    describe_gauge!(
        STALE,
        "1 while the files of a port's TLS, token or secrets are invalid or their disk hangs, and older ones are in force"
    );
    let mark_stale = move || gauge!(STALE, "port" => port, "kind" => S::KIND).set(1.0);
    let disk = DiskWatch::start(format!("{port} {}", S::KIND), mark_stale).context("cannot start threads")?;
    let mut follower = Follower { port, source, disk, in_force, failure: None };
    follower.record();
    let poll = move || {
        follower.poll();
        follower.record();
    };
    tasks::every("credentials", INTERVAL, poll).context("cannot start threads")
}

struct Follower<S: Source> {
    port: &'static str,
    source: S,
    disk: DiskWatch,
    in_force: S::Content,
    /// Why the files are rejected. Each cause is logged once.
    failure: Option<String>,
}

impl<S: Source> Follower<S> {
    /// Tries rejected files again each time, because a certificate may become valid while its file stays the same.
    fn poll(&mut self) {
        let is_new = |content: &Result<_, _>| self.failure.is_some() || content.as_ref() != Ok(&self.in_force);
        let Some(content) = read_change(&self.disk, || self.source.read(), is_new) else { return };
        let replace = |content| {
            self.source.replace(&self.in_force, &content).map_err(|error| format!("{error:#}"))?;
            Ok(content)
        };
        let port = self.port;
        let kind = S::KIND;
        match content.and_then(replace) {
            Ok(content) => {
                self.in_force = content;
                self.failure = None;
                tracing::info!(port, kind, "credentials loaded");
            }
            Err(error) if self.failure.as_ref() == Some(&error) => {}
            Err(error) => {
                tracing::error!(port, kind, %error, "credentials rejected; keeping the previous ones");
                self.failure = Some(error);
            }
        }
    }

    fn record(&self) {
        gauge!(STALE, "port" => self.port, "kind" => S::KIND).set(f64::from(self.failure.is_some()));
        self.source.record(self.port);
    }
}
