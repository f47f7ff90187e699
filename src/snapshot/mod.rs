//! Snapshots: the levels and bans of a table, and the log of its engine, as bytes.
//!
//! This module reads and writes streams, and knows no files and no clocks. `src/guide/snapshots.md` documents the
//! format, and `gossip::replica::comparison` explains how a restored node meets its peers.
//!
//! | module | holds |
//! |---|---|
//! | `write` | the order in which a running node is saved |
//! | `read` | checking and restoring |
//! | `blocks` | the version, and blocks with checksums |
//! | `records`, `entries` | the contents of blocks |

mod blocks;
mod entries;
mod read;
mod records;
mod write;

use std::io;

use blocks::VERSION;
pub use read::{Checked, Restorer};
pub use write::{LockEngine, publish_pending, write, write_without_log};

/// The reason why a snapshot was not restored or saved.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SnapshotError {
    /// The data does not begin like a snapshot.
    #[error("the data is not a peerlimit snapshot")]
    NotASnapshot,
    /// The snapshot is incomplete, has a wrong checksum, or contains an invalid value.
    #[error("the snapshot is damaged: {problem} in the block at byte {offset}")]
    #[non_exhaustive]
    Damaged {
        /// The position of the damaged block.
        offset: u64,
        /// What is wrong with it.
        problem: &'static str,
    },
    /// A later release has saved the snapshot.
    #[error("the snapshot has format version {version}, but this release reads only versions up to {VERSION}")]
    #[non_exhaustive]
    NewerVersion {
        /// The version of the snapshot's format.
        version: u32,
    },
    /// The keys in the snapshot were hashed with another secret, so none of its counts would apply.
    #[error(
        "the snapshot was saved with another digest key; it needs the digest_secret or secret of that time; without one, start and start_local cannot share snapshots"
    )]
    OtherDigestKey,
    /// The limiter has no [snapshot file](crate::Builder::snapshot_file).
    #[error("no snapshot_file is set")]
    NoFile,
    /// The file or its folder cannot be read or written.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// What a start does with a snapshot that is damaged, has a newer version, or was saved with another digest key. For
/// [`Builder::on_bad_snapshot`](crate::Builder::on_bad_snapshot).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Deserialize, serde::Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum OnBadSnapshot {
    /// The start fails, and the file stays as it is. The default.
    #[default]
    Fail,
    /// The limiter logs a warning, and starts without the snapshot. It renames the file by appending `.rejected-` and
    /// the Unix time in milliseconds.
    Warn,
}
