//! Checking a snapshot, and restoring it.

use std::{io::Read, time::Duration};

use crate::{
    bucket::{Missing, Timestamp},
    crdt::{DigestKey, ScopedDigest},
    gossip::{Restoration, SnapshotId},
    table::{Ban, Merge},
};

use super::{
    SnapshotError,
    blocks::{BlockReader, UNLOGGED},
    entries::EntryReader,
    records::{Header, Kinds, Record},
};

/// A snapshot that was read to its end without an error. Checking comes first, so that a snapshot is restored
/// completely or not at all, without a copy in memory.
#[derive(Debug)]
pub struct Checked {
    header: Header,
    has_log: bool,
    checksum: u64,
}

impl Checked {
    /// Reads and checks a snapshot.
    ///
    /// # Errors
    ///
    /// Returns an error if the input fails, or is not a valid snapshot.
    pub fn read(input: impl Read) -> Result<Self, SnapshotError> {
        read(input, Timestamp::ZERO, |_| {})
    }

    /// Returns the random hash key of the local limiter that has saved the snapshot, if it had no secret.
    pub fn private_key(&self) -> Option<DigestKey> {
        self.header.private_key
    }
}

/// Restores the snapshots of one node.
#[derive(Debug)]
pub struct Restorer {
    restoration: Restoration,
    /// Whether the logs show how the snapshots overlap. Otherwise, each key gets its highest count.
    uses_logs: bool,
    is_empty: bool,
}

impl Restorer {
    /// Prepares to restore the snapshots in `all`.
    pub fn new<'c>(restoration: Restoration, all: impl IntoIterator<Item = &'c Checked>) -> Self {
        let digest_check = restoration.table().scopes().digest_check();
        let all: Vec<_> = all.into_iter().filter(|of| of.header.digest_check == digest_check).collect();
        let uses_logs =
            all.iter().all(|of| of.has_log && of.header.origin.snapshots() == all[0].header.origin.snapshots());
        Self { restoration, uses_logs, is_empty: true }
    }

    /// Returns all that was restored.
    pub fn finish(self) -> Restoration {
        self.restoration
    }

    /// Reads a checked snapshot again, and adds it. `wall` is the current time since the Unix epoch.
    ///
    /// # Errors
    ///
    /// Returns an error, and changes nothing, if the table has another digest key. Also fails if the input does.
    pub fn add(
        &mut self,
        checked: &Checked,
        input: impl Read,
        wall: Duration,
        now: Timestamp,
    ) -> Result<(), SnapshotError> {
        let header = &checked.header;
        if header.digest_check != self.restoration.table().scopes().digest_check() {
            return Err(SnapshotError::OtherDigestKey);
        }
        let (age, uses_logs) = (wall.saturating_sub(header.saved_at), self.uses_logs);
        // Each further log needs levels of its own, which take as much memory as the table until they are merged.
        let mut sibling = (uses_logs && !self.is_empty).then(|| self.restoration.sibling(now));
        for restoration in sibling.iter().chain([&self.restoration]) {
            // If this node's clock is far ahead, it keeps the counts of the snapshot's windows until that can be corrected.
            restoration.table().calendar().hold_windows_at(header.saved_at, now);
        }
        let (mut buckets, mut homeless) = (0_u64, 0_u64);
        read(input, now.saturating_sub(age), |record| {
            if let Record::Ban(ban) = record {
                let passed = u32::try_from(age.as_millis()).unwrap_or(u32::MAX);
                let [left, kept] = [ban.left, ban.kept].map(|time| time.saturating_sub(passed));
                self.restoration.table().bans().merge(&Ban { left, kept, ..ban }, now, now);
            }
            let target = sibling.as_mut().unwrap_or(&mut self.restoration);
            match record {
                Record::Level(kind, digest, missing) => {
                    // With a log, a later record of a key takes the place of an earlier one.
                    let merge = if uses_logs { Merge::Replace } else { Merge::KeepHigher };
                    let missing = kind.refilled(missing, age);
                    if missing != Missing::default() {
                        buckets += 1;
                        homeless += u64::from(!target.table().restore_level(kind, digest, missing, merge, now));
                    } else if uses_logs {
                        target.table().clear_level(ScopedDigest { scope: kind.scope, digest }, now);
                    }
                }
                Record::Key(key) if uses_logs => target.table().clear_level(key, now),
                Record::Entry(key, entry) if uses_logs => target.add(key, entry, now),
                Record::Ban(_) | Record::Key(_) | Record::Entry(..) => {}
            }
        })?;
        let target = sibling.as_mut().unwrap_or(&mut self.restoration);
        if uses_logs && (header.was_short_of_memory || homeless != 0) {
            target.note_lost_keys();
        }
        self.note_origin(checked, sibling.as_ref(), wall);
        let partial_keys = sibling.map_or(0, |sibling| self.restoration.merge(sibling, now));
        self.is_empty = false;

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
        if partial_keys != 0 {
            tracing::warn!(
                keys = partial_keys,
                "two snapshots cannot be added up; keeping the higher count of each key"
            );
        }
        Ok(())
    }

    fn note_origin(&self, checked: &Checked, sibling: Option<&Restoration>, wall: Duration) {
        let (header, state) = (&checked.header, self.restoration.snapshot_state());
        let (saved_at, history_from) = (header.saved_at.as_millis() as u64, header.history_from);
        let id = SnapshotId { restored_at: 0, saved_at, history_from, checksum: checked.checksum as u32 };
        let without_log = header.origin.restored(header.has_changed.then_some(id), wall.as_millis() as u64);
        if !self.uses_logs {
            return state.change_origin(|own| own.merge(&without_log));
        }
        state.note_logged(&without_log);
        for restoration in sibling.into_iter().chain([&self.restoration]) {
            restoration.snapshot_state().change_origin(|own| own.merge(&header.origin));
        }
    }
}

/// Passes all records to `visit`. `saved_at` is the time of the save on this node's clock.
fn read(input: impl Read, saved_at: Timestamp, mut visit: impl FnMut(Record<'_>)) -> Result<Checked, SnapshotError> {
    let (mut blocks, mut kinds) = (BlockReader::new(input)?, Kinds::default());
    let mut log = (blocks.version != UNLOGGED).then(|| EntryReader::new(saved_at));
    let header = blocks.next(Header::decode)?.ok_or_else(|| blocks.damaged("no header"))?;
    while blocks.next(|block| kinds.decode_all(block, &mut log, &mut visit))?.is_some() {}
    Ok(Checked { header, has_log: log.is_some(), checksum: blocks.finish()? })
}
