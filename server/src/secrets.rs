//! The file with the secrets that encrypt gossip.
//!
//! A new instance starts with the current file. So running instances must follow the file, or the new instance could
//! not copy their counts.

use std::{
    fs::{self, File},
    io::{self, Read as _},
    path::{Path, PathBuf},
};

use anyhow::ensure;
use peerlimit::{
    Limiter, Sealing, SecretError, Secrets,
    config::{Config, ConfigError, SecretFile},
};
use tokio::runtime::Handle;
use xxhash_rust::xxh3::xxh3_128;

use crate::follow::{self, Source};

/// A file whose secrets can change without a reset of the counts.
pub(crate) struct ReloadableFile {
    path: PathBuf,
    at_start: Secrets,
    digest_file: Option<DigestFile>,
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
        let digest_file = config.digest_secret_file.as_deref().and_then(DigestFile::new);
        Ok(Some(Self { path: file, at_start, digest_file }))
    }

    /// Passes each change of the file to the node, until the process ends.
    pub(crate) fn follow(self, limiter: Limiter) -> anyhow::Result<()> {
        let Self { path, at_start, digest_file } = self;
        let source =
            NodeSecrets { path, digest_file, sealing: at_start.sealing(), limiter, runtime: Handle::current() };
        follow::spawn("gossip", source, at_start)
    }
}

/// The file of the digest secret, which the node reads only at its start.
struct DigestFile {
    path: PathBuf,
    /// The hash of the content at the start.
    at_start: u128,
}

impl DigestFile {
    /// The library rejects a longer file.
    const MAX_LEN: u64 = 16 * 1024;

    /// Returns `None` for a pipe, and for an unreadable file, which the start of the node then reports.
    fn new(path: &Path) -> Option<Self> {
        Some(Self { path: path.to_owned(), at_start: Self::hash(path).ok()? })
    }

    fn hash(path: &Path) -> io::Result<u128> {
        // Reading a pipe would block, or take the secret from the node.
        if !fs::metadata(path)?.is_file() {
            return Err(io::Error::other("not a regular file"));
        }
        let mut content = Vec::new();
        File::open(path)?.take(Self::MAX_LEN).read_to_end(&mut content)?;
        Ok(xxh3_128(content.trim_ascii()))
    }

    /// Returns an error if a new instance would start with another digest secret.
    fn ensure_unchanged(&self) -> anyhow::Result<()> {
        match Self::hash(&self.path) {
            Ok(hash) => ensure!(
                hash == self.at_start,
                "{:?}: the digest secret has changed too; restore it, or restart this instance, which resets all counts",
                self.path
            ),
            // No instance can start with this file.
            Err(error) => {
                tracing::warn!(file = ?self.path, %error, "cannot read the digest secret; assuming that it is unchanged");
            }
        }
        Ok(())
    }
}

struct NodeSecrets {
    path: PathBuf,
    digest_file: Option<DigestFile>,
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
        // With the new secrets, this instance would admit members that cannot use its counts. They would wait for these
        // counts without a time limit.
        if let Some(digest_file) = &self.digest_file
            && new != in_force
        {
            digest_file.ensure_unchanged()?;
        }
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
