//! The replica as a snapshot holds it, besides the levels: cells, unmatched permits, and runs.

use crate::{
    bucket::Timestamp,
    crdt::{Cell, RunCell, SavedRun, ScopeId, ScopedDigest},
    gossip::wire::Starts,
};

use super::{Replica, peer_log::whole_secs, unmatched::Kind};

/// One fact of a saved replica. Times are on the clock of the node that saves or restores it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogEntry {
    /// A cell of a key's admissions.
    Admissions(Cell),
    /// A cell of a key's refunds.
    Refunds(Cell),
    /// Permits of a key that wait for their other half, and when they arrived.
    Unmatched(Kind, u64, Timestamp),
    /// A run, and its start in milliseconds since the Unix epoch if that is known.
    Run(SavedRun, Option<u64>),
    /// The starts of the runs that the levels reflect, although the log does not list them.
    Forgotten(Starts),
    /// A scope whose levels lack some updates of the log.
    Incomplete(ScopeId),
}

impl Replica {
    /// Returns one part of the keys that have [entries](Self::entries_of), with duplicates; `None` after the last part.
    pub(in crate::gossip) fn keys_to_save(&self, part: usize) -> Option<Vec<ScopedDigest>> {
        part.checked_sub(1).map_or_else(|| Some(self.unmatched.keys()), |part| self.log.keys_in_part(part))
    }

    /// Returns the entries of a key. `has_ended` is set if this run publishes nothing after the snapshot.
    pub(in crate::gossip) fn entries_of(&self, key: ScopedDigest, has_ended: bool) -> impl Iterator<Item = LogEntry> {
        // A run that continues may publish its waiting refunds itself, and its successor must not repeat them.
        let unmatched = self.unmatched.all_of(key).filter(move |(kind, ..)| has_ended || *kind != Kind::OwnRefunds);
        (self.log.cells_of(key).map(LogEntry::Admissions))
            .chain(self.log.cells_of(key.of_refunds()).map(LogEntry::Refunds))
            .chain(unmatched.map(|(kind, permits, at)| LogEntry::Unmatched(kind, permits, at)))
    }

    /// Returns the entries that belong to no key.
    pub(in crate::gossip) fn outline(&self, now: Timestamp) -> Vec<LogEntry> {
        let runs = self.log.saved_runs(now).map(|of| LogEntry::Run(of, self.lineage.start_of(of.run)));
        let incomplete = self.late_scopes.lagging().into_iter().map(LogEntry::Incomplete);
        runs.chain(self.lineage.forgotten().map(LogEntry::Forgotten)).chain(incomplete).collect()
    }

    /// Adds an entry. The buckets already reflect it. `key` is ignored if the entry belongs to no key.
    pub(in crate::gossip) fn restore(&mut self, key: ScopedDigest, entry: LogEntry, now: Timestamp) {
        self.lineage.has_levels = true;
        let mut restore_cell = |key, Cell { run, count, version, published_at }| {
            let age_secs = whole_secs(now.saturating_since(published_at));
            let _in_the_level = self.log.apply_record(key, &RunCell { run, count, version, age_secs }, now);
        };
        match entry {
            LogEntry::Admissions(cell) => restore_cell(key, cell),
            LogEntry::Refunds(cell) => restore_cell(key.of_refunds(), cell),
            LogEntry::Unmatched(kind, permits, at) => {
                // A key may be saved twice.
                self.unmatched.correct(key, kind, 0);
                self.unmatched.add(key, kind, permits, at);
            }
            LogEntry::Run(saved, started) => {
                self.log.restore_run(&saved);
                started.into_iter().for_each(|started| self.lineage.note_start(saved.run, started));
            }
            LogEntry::Forgotten(starts) => self.lineage.inherit_forgotten(Some(starts)),
            LogEntry::Incomplete(scope) => self.late_scopes.note_incomplete(scope),
        }
    }

    /// Continues with all that `restored` has. Both replicas have the same run and the same table.
    pub(in crate::gossip) fn continue_from(&mut self, restored: Self) {
        (self.log, self.unmatched, self.late_scopes) = (restored.log, restored.unmatched, restored.late_scopes);
        self.lineage.continue_from(restored.lineage);
        if self.log.cells() != 0 {
            self.late_scopes.restored.extend(self.table.scopes().all().iter().map(|spec| spec.id()));
        }
    }
}
