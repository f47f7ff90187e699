//! The file with the secrets that encrypt gossip.
//!
//! A new instance starts with the current file. So running instances must follow the file, or the new instance could
//! not copy their counts.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use anyhow::ensure;
use peerlimit::{
    Limiter, Sealing, SecretError, Secrets,
    config::{Config, ConfigError, SecretFile},
};
use tokio::runtime::Handle;

use crate::follow::{self, Source};

/// A file whose secrets can change without a reset of the counts.
pub(crate) struct ReloadableFile {
    path: PathBuf,
    at_start: Secrets,
}

impl ReloadableFile {
    /// Replaces the file in `config` with its secrets, so that a change during the start is not missed. Returns `None`,
    /// and leaves `config` alone, if the file must not be read again.
    ///
    /// `digest_secret` is the value of that setting, which `config` hides.
    pub(crate) fn take(config: &mut Config, digest_secret: Option<&str>) -> Result<Option<Self>, ConfigError> {
        let Some(SecretFile { file, sealing, .. }) = config.secret.clone() else { return Ok(None) };
        let obstacle = match &config.digest_secret_file {
            // A second read of a pipe would block, or find it empty.
            _ if fs::metadata(&file).is_ok_and(|found| !found.is_file()) => Some("it is not a regular file"),
            // After a change, the next instance would join with other digests, and so without the counts.
            Some(digest_file) if is_same_file(&file, digest_file) => Some("it is also the digest secret"),
            // The first secret hashes the keys, so a change would reset all counts.
            None if digest_secret.is_none_or(is_blank) => Some("no digest secret is set"),
            _ => None,
        };
        if let Some(reason) = obstacle {
            tracing::info!(reason, "reading the secrets file only at the start");
            return Ok(None);
        }
        let at_start = match Secrets::from_file(&file) {
            Ok(secrets) => secrets.at_stage(sealing),
            // The outer error names the file already.
            Err(SecretError::Read(cause)) => {
                let source = SecretError::Read(io::Error::new(cause.kind(), cause.to_string()));
                return Err(ConfigError::Secret { file, source });
            }
            Err(source) => return Err(ConfigError::Secret { file, source }),
        };
        config.secret = None;
        config.secrets = Some(at_start.clone());
        Ok(Some(Self { path: file, at_start }))
    }

    /// Passes each change of the file to the node, until the process ends.
    pub(crate) fn follow(self, limiter: Limiter) -> anyhow::Result<()> {
        let sealing = self.at_start.sealing();
        let source = NodeSecrets { path: self.path, sealing, limiter, runtime: Handle::current() };
        follow::spawn("gossip", source, self.at_start)
    }
}

struct NodeSecrets {
    path: PathBuf,
    sealing: Sealing,
    limiter: Limiter,
    runtime: Handle,
}

impl Source for NodeSecrets {
    const KIND: &'static str = "secrets";

    type Content = Secrets;

    fn read(&self) -> Result<Secrets, String> {
        let read = || {
            // Opening a pipe would block.
            ensure!(fs::metadata(&self.path)?.is_file(), "not a regular file");
            Ok(Secrets::from_file(&self.path)?.at_stage(self.sealing))
        };
        read().map_err(|error| format!("{:?}: {error:#}", self.path))
    }

    fn replace(&self, in_force: &Secrets, new: &Secrets) -> anyhow::Result<()> {
        if !new.accepts(in_force) {
            tracing::warn!(
                file = ?self.path,
                "secrets file lacks the secret in use; loading it, which splits the cluster until all instances have it"
            );
        } else if !in_force.accepts(new) {
            tracing::warn!(
                file = ?self.path,
                "secrets file starts with a secret that the previous file lacked; loading it, which splits the cluster \
                 until all instances have it"
            );
        }
        self.runtime.block_on(self.limiter.set_secrets(new.clone()));
        Ok(())
    }
}

/// Returns whether the library takes a variable with this value for unset.
fn is_blank(value: &str) -> bool {
    value.trim_start_matches('\u{feff}').trim().is_empty()
}

/// Returns whether two paths lead to one file. On Unix, that includes hard links, and two mounts of a file.
fn is_same_file(first: &Path, second: &Path) -> bool {
    #[cfg(unix)]
    let identity = |path| {
        use std::os::unix::fs::MetadataExt as _;
        fs::metadata(path).map(|file| (file.dev(), file.ino()))
    };
    #[cfg(not(unix))]
    let identity = fs::canonicalize;
    matches!((identity(first), identity(second)), (Ok(first), Ok(second)) if first == second)
}
