//! Eviction of idle cells, and of runs that have no cells left.

use crate::bucket::Timestamp;

use super::{ReplicaLog, RunId, ScopedDigest, Version};

/// The result of one step of a sweep.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Swept {
    /// Number of cells that were dropped.
    pub dropped: usize,
    /// Whether the sweep needs another call to reach the end of the log.
    pub more: bool,
}

impl ReplicaLog {
    /// Drops cells that have not been updated within `key_ttl`. Each call checks up to `budget` cells, resuming where
    /// the previous call stopped.
    ///
    /// An expired cell stays while `keep` accepts its key. `keep` must accept a key until its bucket has refilled,
    /// because new members need a cell to learn about the bucket. If the key also has an unexpired cell, `keep` is
    /// ignored, so that busy keys do not accumulate cells from dead runs.
    pub fn sweep(&mut self, now: Timestamp, budget: usize, mut keep: impl FnMut(ScopedDigest) -> bool) -> Swept {
        let mut swept = Swept::default();
        let (mut at_run, mut after) = self.sweep_after.take().unwrap_or((RunId::from_raw(0), Version::NONE));
        for _ in 0..budget {
            let Some((id, run)) = self.runs.first_in(at_run..) else { return swept };
            // The run at the cursor may have been forgotten. If so, start with the first cell of the next run.
            if id != at_run {
                (at_run, after) = (id, Version::NONE);
            }
            let oldest = run.order.first_from(after.next());
            let idle_cell = oldest.and_then(|(version, at)| {
                let node = self.cells.get(at)?;
                (now.saturating_since(node.published_at) >= self.key_ttl).then_some((version, at, node.key, node.epoch))
            });
            let Some((version, at, key, epoch)) = idle_cell else {
                let Some(next) = id.raw().checked_add(1) else { return swept };
                (at_run, after) = (RunId::from_raw(next), Version::NONE);
                continue;
            };
            after = version;
            if keep(key) && !self.is_in_use(key, now) {
                continue;
            }
            let Some(run) = self.runs.get_mut(id) else { continue };
            run.order.remove(version);
            run.note_dropped(Some(epoch));
            self.remove_cell(at);
            swept.dropped += 1;
            if id == self.own {
                self.end_epoch(epoch);
            }
        }
        self.sweep_after = Some((at_run, after));
        swept.more = true;
        swept
    }

    /// Returns whether any node has updated the key within the last `key_ttl`.
    pub fn is_in_use(&self, key: ScopedDigest, now: Timestamp) -> bool {
        self.nodes_of(key).any(|(_, node)| now.saturating_since(node.published_at) < self.key_ttl)
    }

    /// Removes the runs that have no cells left. This node's own run stays, as does any run that `keep` accepts.
    ///
    /// A peer that still mentions a removed run does not bring it back. The gossip engine only accepts such reports for
    /// current members, and for runs that have cells in this log.
    pub fn forget_runs(&mut self, keep: impl Fn(RunId) -> bool) {
        let own = self.own;
        self.runs.retain(|id, run| id == own || !run.order.is_empty() || keep(id));
    }
}
