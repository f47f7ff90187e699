//! Detects changes of a file from a `ConfigMap` or a `Secret`.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use tokio::{fs, time::sleep};

/// How often to poll the file. Faster polling would not help: the kubelet can take a minute to update it.
const PERIOD: Duration = Duration::from_secs(1);

/// A file that is replaced by swapping a symbolic link, as the kubelet does, or edited in place.
pub(crate) struct MountedFile {
    path: PathBuf,
    seen: Option<Version>,
}

#[derive(PartialEq)]
enum Version {
    Unreadable,
    /// A swap may keep the file's time and length. Kubernetes limits the contents to 1 MiB.
    Contents(Vec<u8>),
}

impl MountedFile {
    pub(crate) fn new(path: PathBuf) -> Self {
        Self { path, seen: None }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Waits until the file differs from that of the previous call. The first call does not wait.
    ///
    /// Read the file afterwards. If it changes in between, the next call reports that.
    pub(crate) async fn changed(&mut self) {
        loop {
            let version = fs::read(&self.path).await.map_or(Version::Unreadable, Version::Contents);
            if self.seen.as_ref() != Some(&version) {
                self.seen = Some(version);
                return;
            }
            sleep(PERIOD).await;
        }
    }
}
