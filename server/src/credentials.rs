//! Files with certificates, keys and tokens. Like the rules, they are read again every second.

use std::{
    fs::{self, File},
    io::Read as _,
    path::{Path, PathBuf},
    sync::Arc,
    thread,
};

use anyhow::{Context as _, ensure};
use metrics::{describe_gauge, gauge};
use parking_lot::RwLock;

use crate::{
    reload::{INTERVAL, SETTLE},
    tasks,
};

/// The most bytes in a file. A bundle of all public authorities has a quarter of that.
const MAX_FILE_LEN: u64 = 1 << 20;

const STALE: &str = "peerlimit_server_credentials_stale";

/// A value that is parsed from a set of files.
pub(crate) trait Credentials: Send + Sync + 'static {
    /// The name in the log and in metrics.
    const KIND: &'static str;

    /// Sets the gauges that describe the value. The recorder drops those that are not set regularly.
    fn record(&self, _port: &'static str) {}
}

/// The text of a file. It has no `Debug`, because it may be a secret.
#[derive(PartialEq)]
pub(crate) struct Text {
    pub(crate) path: PathBuf,
    /// Without byte order marks, and without white space around its lines.
    pub(crate) content: String,
}

impl Text {
    pub(crate) fn read(path: &Path) -> anyhow::Result<Self> {
        // Opening a pipe would block.
        ensure!(fs::metadata(path)?.is_file(), "not a regular file");
        let mut bytes = Vec::new();
        File::open(path)?.take(MAX_FILE_LEN + 1).read_to_end(&mut bytes)?;
        ensure!(bytes.len() as u64 <= MAX_FILE_LEN, "the file must have at most {MAX_FILE_LEN} bytes");
        ensure!(!bytes.contains(&0), "the file must be text in UTF-8, but is binary or in UTF-16");
        // Joined files may have a byte order mark in the middle.
        let content = String::from_utf8_lossy(&bytes).replace('\u{feff}', "");
        let lines: Vec<_> = content.split(['\r', '\n']).map(str::trim).filter(|line| !line.is_empty()).collect();
        Ok(Self { path: path.to_owned(), content: lines.join("\n") })
    }
}

fn read_all(paths: &[PathBuf]) -> Result<Vec<Text>, String> {
    paths.iter().map(|path| Text::read(path).map_err(|error| format!("cannot read {path:?}: {error}"))).collect()
}

/// The last valid value of some files.
pub(crate) struct Current<T>(RwLock<Arc<T>>);

impl<T: Credentials> Current<T> {
    /// Parses the files, and follows them until the process ends. `parse` gets one text for each path.
    pub(crate) fn follow(
        port: &'static str,
        paths: Vec<PathBuf>,
        parse: impl Fn(&[Text]) -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<Arc<Self>> {
        describe_gauge!(STALE, "1 while the files of a port's TLS or token are invalid and older ones are in force");
        let in_force = read_all(&paths).map_err(anyhow::Error::msg)?;
        let current = Arc::new(Self(RwLock::new(Arc::new(parse(&in_force)?))));
        let mut follower = Follower { port, paths, parse, in_force, failure: None, current: Arc::clone(&current) };
        follower.record();
        let poll = move || {
            follower.poll();
            follower.record();
        };
        tasks::every("credentials", INTERVAL, poll).context("cannot start threads")?;
        Ok(current)
    }

    pub(crate) fn get(&self) -> Arc<T> {
        Arc::clone(&self.0.read())
    }
}

struct Follower<T, P> {
    port: &'static str,
    paths: Vec<PathBuf>,
    parse: P,
    in_force: Vec<Text>,
    /// Why the files are rejected. Each cause is logged once.
    failure: Option<String>,
    current: Arc<Current<T>>,
}

impl<T: Credentials, P: Fn(&[Text]) -> anyhow::Result<T>> Follower<T, P> {
    /// Tries rejected files again each time, because a certificate may become valid while its file stays the same.
    fn poll(&mut self) {
        let texts = read_all(&self.paths);
        if self.failure.is_none() && texts.as_ref() == Ok(&self.in_force) {
            return;
        }
        thread::sleep(SETTLE);
        if texts != read_all(&self.paths) {
            return;
        }
        let parse = |texts: Vec<Text>| Ok(((self.parse)(&texts).map_err(|error| format!("{error:#}"))?, texts));
        let port = self.port;
        let kind = T::KIND;
        match texts.and_then(parse) {
            Ok((value, texts)) => {
                *self.current.0.write() = Arc::new(value);
                (self.in_force, self.failure) = (texts, None);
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
        gauge!(STALE, "port" => self.port, "kind" => T::KIND).set(f64::from(self.failure.is_some()));
        self.current.get().record(self.port);
    }
}
