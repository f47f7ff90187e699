//! Imitates a Kubernetes volume that holds one file, including the kubelet's file layout and atomic updates.

use std::{
    cell::Cell,
    env::temp_dir,
    fs,
    os::unix::fs::{PermissionsExt as _, symlink},
    path::{Path, PathBuf},
    time::UNIX_EPOCH,
};

use super::super::host::new_name;

/// A folder that is updated atomically by swapping a symlink, as the kubelet does. The links are `FILE` ->
/// `..data/FILE` and `..data` -> the current version's folder.
pub(crate) struct Volume {
    path: PathBuf,
    name: &'static str,
    changes: Cell<u32>,
}

impl Volume {
    /// Returns a volume with a key ring.
    pub(crate) fn new(ring: &[&str]) -> Self {
        Self::with_file("keys", ring)
    }

    pub(crate) fn with_file(name: &'static str, lines: &[&str]) -> Self {
        let volume = Self { path: temp_dir().join(new_name()), name, changes: Cell::new(0) };
        fs::create_dir(&volume.path).unwrap();
        symlink(format!("..data/{name}"), volume.file()).unwrap();
        volume.replace(lines);
        volume
    }

    pub(crate) fn file(&self) -> PathBuf {
        self.path.join(self.name)
    }

    /// Replaces the file atomically. All versions have the same time, so that only the swap shows a change.
    pub(crate) fn replace(&self, lines: &[&str]) {
        self.changes.set(self.changes.get() + 1);
        let folder = format!("..{}", self.changes.get());
        fs::create_dir(self.path.join(&folder)).unwrap();
        let file = self.path.join(&folder).join(self.name);
        fs::write(&file, lines.join("\n")).unwrap();
        fs::File::open(&file).unwrap().set_modified(UNIX_EPOCH).unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o444)).unwrap();
        let next = self.path.join("..data_tmp");
        symlink(&folder, &next).unwrap();
        let data = self.path.join("..data");
        let old = fs::read_link(&data).ok();
        fs::rename(&next, &data).unwrap();
        if let Some(old) = old {
            fs::remove_dir_all(self.path.join(old)).unwrap();
        }
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        remove(&self.path);
    }
}

pub(crate) fn remove(path: &Path) {
    if let Err(problem) = fs::remove_dir_all(path) {
        eprintln!("{} not removed: {problem}", path.display());
    }
}
