//! Imitates a Kubernetes volume that holds a key ring, including the kubelet's file layout and atomic updates.

use std::{
    cell::Cell,
    env::temp_dir,
    fs,
    os::unix::fs::{PermissionsExt as _, symlink},
    path::{Path, PathBuf},
};

use super::super::host::new_name;

/// A folder that is updated atomically by swapping a symlink, as the kubelet does. The links are `keys` ->
/// `..data/keys` and `..data` -> the current version's folder.
pub(crate) struct Volume {
    path: PathBuf,
    changes: Cell<u32>,
}

impl Volume {
    pub(crate) fn new(ring: &[&str]) -> Self {
        let volume = Self { path: temp_dir().join(new_name()), changes: Cell::new(0) };
        fs::create_dir(&volume.path).unwrap();
        symlink("..data/keys", volume.key_ring()).unwrap();
        volume.replace(ring);
        volume
    }

    pub(crate) fn key_ring(&self) -> PathBuf {
        self.path.join("keys")
    }

    /// Replaces the key ring atomically.
    pub(crate) fn replace(&self, ring: &[&str]) {
        self.changes.set(self.changes.get() + 1);
        let folder = format!("..{}", self.changes.get());
        fs::create_dir(self.path.join(&folder)).unwrap();
        let file = self.path.join(&folder).join("keys");
        fs::write(&file, ring.join("\n")).unwrap();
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
