//! Eviction of idle buckets and cells.

use std::time::Duration;

use crate::{bucket::Timestamp, table::SweepPosition};

use super::Engine;

/// Progress of one eviction pass over all buckets and cells.
#[derive(Debug, Default)]
pub(super) struct SweepRound {
    at: SweepPosition,
    buckets_done: bool,
    cells_done: bool,
}

impl Engine {
    /// Each step of a sweep checks about this many slots of the table, and up to this many cells.
    const SWEEP_STEP: usize = 1024;

    pub(super) fn sweep(&mut self, now: Timestamp) {
        if !self.sweep.buckets_done {
            self.sweep.at = self.table.sweep(self.sweep.at, Self::SWEEP_STEP, self.config.key_ttl, now);
            self.sweep.buckets_done = self.sweep.at.is_start();
        }
        if !self.sweep.cells_done {
            let table = &self.table;
            let swept = self.log.sweep(now, Self::SWEEP_STEP, |key| {
                // Keep expired cells until the bucket has refilled, so that new members still learn about the key.
                // Cells that count refunds are not kept (`find` returns `None` for their scope ids).
                table.scopes().find(key.scope).is_some_and(|spec| !table.is_full(spec.index(), key.digest, now))
            });
            self.stats.evictions.cells += swept.dropped as u64;
            self.sweep.cells_done = !swept.more;
        }
        let round_over = self.sweep.buckets_done && self.sweep.cells_done;
        if round_over {
            self.sweep = SweepRound::default();
            self.forget_dead_runs();
        }
        // The sweep runs in small steps, so that it delays neither decisions nor messages to peers.
        let pause = if round_over { self.config.sweep_interval() } else { Duration::from_millis(1) };
        self.deadlines.sweep = now.saturating_add(pause);
    }

    pub(super) fn forget_dead_runs(&mut self) {
        let peers = &self.peers;
        self.log.forget_runs(|run| peers.contains_key(&run));
    }
}
