//! Eviction of idle buckets and cells.

use std::time::Duration;

use crate::{bucket::Timestamp, crdt::RunId, table::SweepPosition};

use super::{Replica, Stats, Subject};

/// Progress of one eviction pass over all buckets and cells.
#[derive(Debug)]
pub(super) struct Sweep {
    due: Timestamp,
    /// The pause between two passes.
    interval: Duration,
    at: SweepPosition,
    buckets_done: bool,
    cells_done: bool,
}

impl Sweep {
    /// Each step checks about this many slots of the table, and up to this many cells.
    const STEP: usize = 1024;

    pub(super) fn new(due: Timestamp, interval: Duration) -> Self {
        Self { due, interval, at: SweepPosition::default(), buckets_done: false, cells_done: false }
    }
}

impl Replica {
    /// Returns when to call [`Replica::sweep`] next.
    pub(in super::super) fn next_sweep(&self) -> Timestamp {
        self.sweep.due
    }

    /// Removes the runs that have ended, once the log does not need them any more.
    pub(in super::super) fn forget_runs(&mut self, now: Timestamp, may_be_alive: impl Fn(RunId) -> bool) {
        self.log.forget_runs(now, may_be_alive);
    }

    /// Runs one step of the sweep. Returns whether the pass is complete. `horizon` is as in [`Replica::tick`].
    pub(in super::super) fn sweep(&mut self, horizon: Timestamp, now: Timestamp, stats: &mut Stats) -> bool {
        self.log.set_horizon(horizon);
        let (sweep, table) = (&mut self.sweep, &self.table);
        if !sweep.buckets_done {
            sweep.at = table.sweep(sweep.at, Sweep::STEP, self.key_ttl, now);
            sweep.buckets_done = sweep.at.is_start();
        }
        if !sweep.cells_done {
            // A member that lacks a cell does not need it once the bucket has refilled.
            let swept = self.log.sweep(now, Sweep::STEP, |key| {
                let subject = Subject::find(table, key.scope);
                subject.is_some_and(|of| of.is_refund || !table.is_full(of.spec.index(), key.digest, now))
            });
            stats.evictions.cells += swept.dropped as u64;
            sweep.cells_done = !swept.more;
        }
        let is_complete = sweep.buckets_done && sweep.cells_done;
        if is_complete {
            *sweep = Sweep::new(now.saturating_add(sweep.interval), sweep.interval);
        } else {
            // The sweep runs in small steps, so that it delays neither decisions nor messages to peers.
            sweep.due = now.saturating_add(Duration::from_millis(1));
        }
        is_complete
    }
}
