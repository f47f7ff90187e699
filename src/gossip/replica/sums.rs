//! Reports and levels of summing. They change only buckets, and never enter the log.

use crate::{
    bucket::{Missing, Timestamp},
    crdt::{NewPermits, ScopedDigest},
    gossip::{
        Stats,
        wire::{SumEntry, SumKind},
    },
    table::Charge,
};

use super::{Replica, Update};

impl Replica {
    /// Applies an entry that has arrived at the time `at`, which is before `now` after a pause.
    pub(in crate::gossip) fn merge_sum(&mut self, entry: &SumEntry, [at, now]: [Timestamp; 2], stats: &mut Stats) {
        let (SumEntry { key, quota, kind, amount, .. }, as_of) = (*entry, at.saturating_sub(entry.age));
        let update = Update { key, new: NewPermits::default(), missing: None, as_of, is_backdated: at < now };
        match kind {
            SumKind::Level => {
                self.apply(Update { missing: Some(Missing::from_raw(amount)), ..update }, quota, now, stats);
            }
            SumKind::Admitted => {
                self.apply(Update { new: NewPermits { recent: amount, ..update.new }, ..update }, quota, now, stats);
            }
            // What does not fit has usually refilled, so it becomes no credit.
            SumKind::Refunded => {
                let Some(spec) = self.table.scopes().find(key.scope) else { return };
                let (meter, _) = self.table.meter_of_bucket(&spec, key.digest);
                self.charge(&meter, key, Charge { refunded: amount, as_of, ..Charge::default() }, now, stats);
            }
        }
    }

    /// Records that this node has reported permits instead of publishing them.
    pub(in crate::gossip) fn note_report(&mut self) {
        self.snapshot_state.note_change();
    }

    /// Returns whether some member has published admissions of the key that may still count.
    pub(in crate::gossip) fn has_recent_cells(&self, key: ScopedDigest, now: Timestamp) -> bool {
        let newest = self.log.cells_of(key).map(|cell| cell.published_at).max();
        newest.zip(self.table.scopes().find(key.scope)).is_some_and(|(newest, spec)| {
            now.saturating_since(newest) <= self.table.meter_of_bucket(&spec, key.digest).0.gcra.refill_time()
        })
    }

    /// Returns whether a key without a bucket of its own has used shared buckets.
    pub(in crate::gossip) fn has_shared_level(&self, key: ScopedDigest, now: Timestamp) -> bool {
        self.table.scopes().find(key.scope).is_some_and(|spec| {
            let (meter, _) = self.table.meter_of_bucket(&spec, key.digest);
            self.table.shared_level(&meter, key.digest, now) != Missing::default()
        })
    }
}
