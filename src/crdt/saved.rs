//! What a log has to know of each run, so that it can be saved, and compared with a log that was saved long ago.
//!
//! A run restarts a cell once all *members* have it. A saved log is no member, so it may lack a cell that no longer
//! exists. The *floor* of a run is the highest version of a cell that was dropped or replaced. The cells of a log bring
//! another log up to date only if that one has reached the floor of every run.

use crate::bucket::Timestamp;

use super::{Epoch, ReplicaLog, RunId, ScopedDigest, Version};

/// What a log knows of one run, besides its cells.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SavedRun {
    /// The run.
    pub run: RunId,
    /// See [`ReplicaLog::version_of`].
    pub version: Version,
    /// See [`ReplicaLog::in_sync`].
    pub in_sync: Option<Timestamp>,
    /// When the run published the newest cell that the log has received.
    pub updated: Option<Timestamp>,
    /// The highest epoch of any cell that the log has removed.
    pub dropped: Option<Epoch>,
    /// See [`ReplicaLog::dropped_version`].
    pub dropped_version: Version,
    /// See [`ReplicaLog::replaced_version`].
    pub replaced: Version,
}

impl ReplicaLog {
    /// Returns the version of the run's cell of a key, if a cell from `epoch` would replace it.
    pub fn version_before(&self, key: ScopedDigest, run: RunId, epoch: Epoch) -> Option<Version> {
        let node = self.cells.get(self.cells.find(self.runs.get(run)?.slot, key)?)?;
        (node.epoch < epoch).then_some(node.version)
    }

    /// Records that the buckets reflect a cell of this version, which a later epoch has replaced.
    pub fn note_replaced(&mut self, run: RunId, version: Version) {
        if let Some(run) = self.runs.get_mut(run) {
            run.replaced = run.replaced.max(version);
        }
    }

    /// Returns the highest version among the run's replaced cells. A peer can catch up only to this node's version, so
    /// the result is at most that.
    pub fn replaced_version(&self, run: RunId) -> Version {
        self.runs.get(run).map_or(Version::NONE, |run| run.replaced.min(run.held.upto()))
    }

    /// Returns the floor of a run, which is at most this node's version of it.
    pub fn floor_of(&self, run: RunId) -> Version {
        self.replaced_version(run).max(self.dropped_version(run).min(self.version_of(run)))
    }

    /// Returns the keys of one part of the cells, with duplicates, or `None` after the last part. A key's admissions
    /// and refunds are always in the same part.
    pub fn keys_in_part(&self, part: usize) -> Option<Vec<ScopedDigest>> {
        self.cells.keys_in(part).map(Iterator::collect)
    }

    /// Returns all runs, sorted by id. This node's own run looks like one that has ended at the time `now`.
    pub fn saved_runs(&self, now: Timestamp) -> impl Iterator<Item = SavedRun> + '_ {
        self.runs.iter().map(move |(id, run)| {
            let version = run.held.upto();
            let is_own = id == self.own;
            SavedRun {
                run: id,
                version,
                in_sync: if is_own { Some(now) } else { run.in_sync },
                updated: if is_own { (version != Version::NONE).then_some(now) } else { run.updated },
                dropped: run.dropped.max(run.retired),
                dropped_version: run.dropped_version,
                replaced: run.replaced,
            }
        })
    }

    /// Adds a run of a saved log. Its cells may have been merged before.
    pub fn restore_run(&mut self, saved: &SavedRun) {
        let Some(run) = self.run_mut(saved.run) else { return };
        run.held.cover(Version::NONE, saved.version);
        run.in_sync = run.in_sync.max(saved.in_sync);
        run.updated = run.updated.max(saved.updated);
        run.note_dropped(saved.dropped);
        run.dropped_version = run.dropped_version.max(saved.dropped_version);
        run.replaced = run.replaced.max(saved.replaced);
    }
}
