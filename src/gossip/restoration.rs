//! A replica that is filled from snapshots, before its engine starts.

use std::{sync::Arc, time::Duration};

use crate::{
    bucket::Timestamp,
    crdt::{RunId, ScopedDigest},
    table::{Table, TableOptions},
};

use super::{
    EngineConfig, LogEntry, SnapshotState, Stats,
    lineage::Report,
    replica::{MergeTimes, PeerLog, Replica},
    transfer::Transfer,
    wire::{Summary, SyncMessage},
};

/// The state with which an engine begins; see [`Engine::restored`](super::Engine::restored).
pub struct Restoration {
    config: EngineConfig,
    pub(super) replica: Replica,
    stats: Stats,
}

impl Restoration {
    /// Creates an empty replica for a table that no engine uses yet.
    pub fn new(config: &EngineConfig, table: Arc<Table>, now: Timestamp) -> Self {
        let config = EngineConfig { secrets: None, ..config.clone() };
        Self { replica: Replica::new(&config, table, now, now), config, stats: Stats::default() }
    }

    /// Returns the table.
    pub fn table(&self) -> &Table {
        &self.replica.table
    }

    /// Returns the state that a snapshot needs besides the table.
    pub fn snapshot_state(&self) -> &SnapshotState {
        &self.config.snapshot_state
    }

    /// Adds an entry of a saved log. `key` is ignored if the entry belongs to no key.
    pub fn add(&mut self, key: ScopedDigest, entry: LogEntry, now: Timestamp) {
        self.replica.restore(key, entry, now);
    }

    /// Records that the snapshot lacks keys that did not fit into memory.
    pub fn note_lost_keys(&mut self) {
        self.replica.lineage.has_lost_keys = true;
    }

    /// Returns an empty restoration with a table of its own, for [`merge`](Self::merge).
    pub fn sibling(&self, now: Timestamp) -> Self {
        let run = RunId::from_raw(!self.config.run.raw());
        let seed = [run.raw(), self.config.seed];
        let table = Table::new(TableOptions { max_keys: self.config.limits.max_keys, publish: false, seed });
        table.calendar().follow_like(self.table().calendar());
        // A level that does not fit into the quota which its scope has here then gets a quota of its own.
        copy_scopes(self.table(), &table);
        let config = EngineConfig { run, snapshot_state: SnapshotState::default(), ..self.config.clone() };
        Self::new(&config, Arc::new(table), now)
    }

    /// Adds the counts of another snapshot, as if its node were a peer. Returns the number of keys whose counts could not
    /// be added up. The two snapshots must have the same digest key, and the same origin.
    pub fn merge(&mut self, mut other: Self, now: Timestamp) -> u64 {
        copy_scopes(other.table(), self.table());
        let own = &mut self.replica;
        let other = &mut other.replica;
        let describe = |of: &Replica, to: &Replica| {
            let summary = Summary { digest_check: to.table.scopes().digest_check(), ..of.summary(false, now) };
            PeerLog::new(Report::new(of.held_runs(now).collect(), Some(summary)), now)
        };
        let mut theirs = describe(other, own);
        let mut ours = describe(own, other);
        own.compare(&mut theirs, |_| false, now);
        other.compare(&mut ours, |_| false, now);
        let runs: Vec<RunId> = other.log().versions().map(|(run, _)| run).collect();
        let mut transfer = Transfer::new(other, &ours, Some(Vec::new()), now, &runs);
        let mut partial_keys = 0;
        loop {
            match transfer.next(other, Duration::ZERO, now) {
                SyncMessage::Records(batch) => {
                    batch.notes().into_iter().for_each(|notes| theirs.notes.clone_from(notes));
                    own.admit_batch(&mut theirs, &batch, false);
                    partial_keys +=
                        own.merge_batch(&batch, &theirs, MergeTimes { as_of: now, now }, &mut self.stats, |_, _| {});
                }
                SyncMessage::Done(covered) => {
                    own.finish_receiving(&mut theirs, &covered, |_| false, |_| false, now, &mut self.stats);
                    break;
                }
                // The scopes are known, and the sibling has no bans.
                _ => {}
            }
        }
        own.forget_runs(now, |_| false);
        partial_keys
    }

    /// Records that the counts of this many keys could not be added up.
    pub fn note_partial_merge(&mut self, keys: u64) {
        self.stats.partial_merges += u64::from(keys != 0);
        self.stats.partially_merged_keys += keys;
    }

    /// Returns the number of partial merges, and of their keys.
    pub fn partial_merges(&self) -> [u64; 2] {
        [self.stats.partial_merges, self.stats.partially_merged_keys]
    }

    /// Returns whether the restored logs descend from the cluster that has begun at this time.
    pub fn descends_from(&self, history_from: u64) -> bool {
        self.replica.lineage.has_forgotten(history_from)
    }

    /// Forgets the restored logs, because the levels are about to get updates that no log shows.
    pub fn give_up_logs(&mut self) {
        let whole = self.snapshot_state().origin_without_log();
        self.snapshot_state().change_origin(|origin| origin.merge(&whole));
        self.replica.forget_runs_if(|_, _| true);
    }
}

fn copy_scopes(from: &Table, to: &Table) {
    for spec in from.scopes().all().iter() {
        to.restore_scope(spec.id(), spec.quota().as_carried(), spec.controls().is_shadow());
    }
}

impl std::fmt::Debug for Restoration {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Restoration").finish_non_exhaustive()
    }
}
