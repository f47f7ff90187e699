//! The file of a snapshot, which is only ever replaced as a whole.

use std::{
    ffi::OsString,
    fs::{self, File, OpenOptions},
    io::{self, ErrorKind},
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    time::SystemTime,
};

use super::{
    tasks::{log, message},
    unguessable_u64,
};

/// Follows the name of the snapshot in the name of a temporary file. Sixteen hexadecimal digits come next.
const TEMPORARY: &str = ".tmp-";

/// The number of symbolic links to follow, as on Linux. With more, opening the file fails.
const MAX_LINKS: usize = 40;

#[derive(Debug)]
pub(crate) struct SnapshotFile {
    /// Absolute, so that the process may change its working directory.
    path: PathBuf,
    /// Each limiter has its own temporary file, so that several of them may share a path.
    temporary: PathBuf,
}

impl SnapshotFile {
    /// Checks that the folder is writable, and removes the temporary files of processes that were killed.
    pub(crate) fn prepare(path: &Path) -> io::Result<Self> {
        // Follow symbolic links, which a rename would replace. Their target may not exist yet.
        let mut path = std::path::absolute(path)?;
        for _ in 0..MAX_LINKS {
            let Ok(target) = fs::read_link(&path) else { break };
            path.pop();
            path.push(target);
        }
        if path.file_name().is_none() || fs::metadata(&path).is_ok_and(|found| !found.is_file()) {
            return Err(io::Error::new(ErrorKind::InvalidInput, "the path must name a regular file"));
        }
        let file = Self { temporary: with_suffix(&path, &format!("{TEMPORARY}{:016x}", unguessable_u64())), path };
        match file.create_temporary() {
            // A full disk must not keep a node from starting. Its saves report the error.
            Err(error) if !matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
                return Err(io::Error::new(error.kind(), format!("cannot write to its folder: {error}")));
            }
            created => drop(created),
        }
        let prefix = with_suffix(&file.path, TEMPORARY);
        for entry in fs::read_dir(file.folder())? {
            let found = entry?.path();
            let digits = found.as_os_str().as_encoded_bytes().strip_prefix(prefix.as_os_str().as_encoded_bytes());
            if digits.is_some_and(|digits| digits.len() == 16 && digits.iter().all(u8::is_ascii_hexdigit)) {
                remove(&found);
            }
        }
        Ok(file)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Opens the file, or returns `None` if it does not exist.
    pub(crate) fn open(&self) -> io::Result<Option<File>> {
        match File::open(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            opened => opened.map(Some),
        }
    }

    /// Returns when the file was last written, if it exists.
    pub(super) fn modified(&self) -> Option<SystemTime> {
        fs::metadata(&self.path).and_then(|found| found.modified()).ok()
    }

    /// Renames the file, so that no save overwrites it. Returns the new path.
    pub(crate) fn set_aside(&self, unix_millis: u128) -> io::Result<PathBuf> {
        let mut names = (unix_millis..).map(|millis| with_suffix(&self.path, &format!(".rejected-{millis}")));
        let unused = names.find(|name| !name.exists()).ok_or(ErrorKind::AlreadyExists)?;
        fs::rename(&self.path, &unused).map(|()| unused)
    }

    /// Replaces the file by what `write` writes, atomically and durably. Does nothing if `is_wanted` returns `false`
    /// after the data is written. The caller must not run two calls at a time.
    ///
    /// A panic of `write` becomes an error, so the saver reports it and keeps running.
    pub(super) fn replace(
        &self,
        write: impl FnOnce(&mut File) -> io::Result<()>,
        is_wanted: impl FnOnce() -> bool,
    ) -> io::Result<()> {
        let replaced = self.create_temporary().and_then(|mut file| {
            let written = catch_unwind(AssertUnwindSafe(|| write(&mut file)));
            written.map_err(|panic| io::Error::other(format!("panicked: {}", message(panic.as_ref()))))??;
            file.sync_all()?;
            drop(file);
            if is_wanted() { fs::rename(&self.temporary, &self.path) } else { Ok(()) }
        });
        remove(&self.temporary);
        replaced?;
        // Other systems cannot open a folder.
        if cfg!(unix) { File::open(self.folder())?.sync_all() } else { Ok(()) }
    }

    fn folder(&self) -> &Path {
        self.path.parent().unwrap_or(&self.path)
    }

    fn create_temporary(&self) -> io::Result<File> {
        let mut options = OpenOptions::new();
        // Without a secret, a reader of the file can test whether it contains a guessed key.
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        options.write(true).create_new(true).open(&self.temporary)
    }
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = OsString::from(path);
    name.push(suffix);
    name.into()
}

/// Removes a temporary file if it exists.
fn remove(path: &Path) {
    if let Err(error) = fs::remove_file(path)
        && path.exists()
    {
        log!(warn, ?path, %error, "cannot remove a temporary file");
    }
}

#[cfg(test)]
mod tests;
