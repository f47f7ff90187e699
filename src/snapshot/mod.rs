//! Snapshots: the levels and bans of a table as bytes.
//!
//! This module reads and writes streams, and knows no files and no clocks. `src/guide/snapshots.md` documents the
//! format, and `gossip::origin` explains how restored levels meet those of peers.
//!
//! | module | holds |
//! |---|---|
//! | `blocks` | the version, and blocks with checksums |
//! | `records` | the contents of blocks |

mod blocks;
mod records;

use std::{
    io::{self, Read, Write},
    time::Duration,
};

use crate::{
    bucket::{Missing, Timestamp},
    crdt::DigestKey,
    gossip::{SnapshotId, SnapshotState},
    table::{Ban, Bans, Table},
};

use blocks::{BlockReader, BlockWriter, VERSION};
use records::{Header, Kinds, Record};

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
    #[error("the snapshot has format version {version}, but this release reads only version {VERSION}")]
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

/// Writes a snapshot. `wall` is the current time since the Unix epoch. Locks one group of buckets at a time, and none
/// while it writes.
///
/// # Errors
///
/// Returns the errors of `out`.
pub fn write(
    table: &Table,
    state: &SnapshotState,
    wall: Duration,
    clock: impl Fn() -> Timestamp + Copy,
    out: impl Write,
) -> io::Result<()> {
    /// The number of bans to read under one lock.
    const BANS_AT_ONCE: usize = 256;
    let as_of = clock();
    let mut blocks = BlockWriter::new(out)?;
    // The origin is read before the levels, so that it never lists a snapshot that they lack.
    let header = Header {
        saved_at: wall,
        digest_check: table.scopes().digest_check(),
        private_key: table.scopes().private_key(),
        was_short_of_memory: table.is_short_of_memory(as_of),
        has_changed: table.unpublished() != 0 || state.has_changed(),
        history_from: state.history_from(),
        origin: state.origin(),
    };
    header.encode(blocks.room()?);
    blocks.end_block()?;
    for shard in 0..Bans::SHARDS {
        let mut bans = table.bans().of_shard(shard, None, BANS_AT_ONCE, as_of);
        while let Some(last) = bans.last() {
            for ban in &bans {
                records::encode_ban(ban, blocks.room()?);
            }
            bans = table.bans().of_shard(shard, Some(last.key), BANS_AT_ONCE, as_of);
        }
    }
    let (mut kinds, mut levels, mut home) = (Kinds::default(), Vec::new(), 0);
    while table.levels_of(home, as_of, clock, &mut levels) {
        home += 1;
        for level in levels.drain(..) {
            kinds.encode_level(&level, blocks.room()?);
        }
    }
    blocks.finish()
}

/// A snapshot that was read to its end without an error. Checking comes first, so that a snapshot is restored
/// completely or not at all, without a copy in memory.
#[derive(Debug)]
pub struct Checked {
    header: Header,
    checksum: u64,
}

impl Checked {
    /// Reads and checks a snapshot.
    ///
    /// # Errors
    ///
    /// Returns an error if the input fails, or is not a valid snapshot.
    pub fn read(input: impl Read) -> Result<Self, SnapshotError> {
        read(input, |_| {})
    }

    /// Returns the random hash key of the local limiter that has saved the snapshot, if it had no secret.
    pub fn private_key(&self) -> Option<DigestKey> {
        self.header.private_key
    }

    /// Reads the snapshot again, and merges it into a table that no engine uses yet. `wall` is the current time since
    /// the Unix epoch.
    ///
    /// # Errors
    ///
    /// Returns an error, and changes nothing, if the table has another digest key. Also fails if the input does.
    pub fn restore(
        &self,
        input: impl Read,
        (table, state): (&Table, &SnapshotState),
        wall: Duration,
        now: Timestamp,
    ) -> Result<(), SnapshotError> {
        let header = &self.header;
        if header.digest_check != table.scopes().digest_check() {
            return Err(SnapshotError::OtherDigestKey);
        }
        let age = wall.saturating_sub(header.saved_at);
        // If this node's clock is far ahead, it keeps the counts of the snapshot's windows until that can be corrected.
        table.calendar().hold_windows_at(header.saved_at, now);
        let (mut buckets, mut homeless) = (0_u64, 0_u64);
        read(input, |record| match record {
            Record::Ban(ban) => {
                let passed = u32::try_from(age.as_millis()).unwrap_or(u32::MAX);
                let [left, kept] = [ban.left, ban.kept].map(|time| time.saturating_sub(passed));
                table.bans().merge(&Ban { left, kept, ..ban }, now, now);
            }
            Record::Level(kind, digest, missing) => {
                let missing = kind.refilled(missing, age);
                if missing != Missing::default() {
                    buckets += 1;
                    homeless += u64::from(!table.restore_level(kind, digest, missing, now));
                }
            }
        })?;
        let (saved_at, history_from) = (header.saved_at.as_millis() as u64, header.history_from);
        let id = SnapshotId { restored_at: 0, saved_at, history_from, checksum: self.checksum as u32 };
        let origin = header.origin.restored(header.has_changed.then_some(id), wall.as_millis() as u64);
        state.change_origin(|own| own.merge(&origin));

        tracing::info!(buckets, ?age, "snapshot restored");
        let ahead = header.saved_at.saturating_sub(wall);
        if ahead > Duration::from_secs(1) {
            tracing::warn!(?ahead, "the snapshot is dated later than the wall clock; assuming that no time has passed");
        }
        if homeless != 0 {
            tracing::warn!(buckets = homeless, "the snapshots have too many scopes; some buckets were not restored");
        }
        if header.was_short_of_memory {
            tracing::warn!("the snapshot lacks keys that did not fit into memory when it was saved; raise max_memory");
        }
        Ok(())
    }
}

fn read(input: impl Read, mut visit: impl FnMut(Record<'_>)) -> Result<Checked, SnapshotError> {
    let (mut blocks, mut kinds) = (BlockReader::new(input)?, Kinds::default());
    let header = blocks.next(Header::decode)?.ok_or_else(|| blocks.damaged("no header"))?;
    while blocks.next(|block| kinds.decode_all(block, &mut visit))?.is_some() {}
    Ok(Checked { header, checksum: blocks.finish()? })
}
