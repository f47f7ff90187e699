//! Records from anti-entropy: how a peer's level combines with what this node knows.
//!
//! There are two ways to work out the level that reflects the updates of both nodes:
//!
//! - This node's level, plus the updates that this node lacks. This needs a baseline for each of the peer's cells.
//! - The peer's level, plus the updates that the peer lacks. This needs all of the peer's cells of the key.
//!
//! Where a number is not known, each sum errs towards a fuller bucket. So the node keeps the higher result.

use std::{collections::BTreeMap, time::Duration};

use crate::{
    bucket::Timestamp,
    crdt::{Cell, Dropped, KeyRecord, NewPermits, RunCell, RunId, ScopedDigest, Version},
    table::{Adopt, Charge, KeyQuota, Meter},
};

use super::{
    super::wire::{Fidelity, HeldRun, Notes, RecordBatch, Summary},
    Replica, Stats, Update,
};

/// What a peer has reported about its log in one exchange.
#[derive(Debug)]
pub(in super::super) struct PeerLog {
    /// The peer's version vector at the start of the exchange.
    pub(in super::super) held: BTreeMap<RunId, HeldRun>,
    /// `None` if the peer runs the release 6bbf910.
    pub(in super::super) summary: Option<Summary>,
    /// The notes of the last batch that had any.
    pub(in super::super) notes: Notes,
    /// Whether the peer's levels replace those that this node has restored from a snapshot.
    pub(in super::super) replaces: bool,
}

/// The facts that apply to all records of a batch.
struct Context<'a> {
    peer: &'a PeerLog,
    as_of: Timestamp,
    now: Timestamp,
    /// Whether the peer's levels may lack refunds whose cells this node has dropped.
    distrusts_levels: bool,
    /// Whether this node's levels may lack refunds whose cells the peer has dropped, and the peer lacks nothing except
    /// cells that this node still has.
    may_lower: bool,
    /// Whether the peer's levels may reflect cells that the peer does not have.
    may_overlap: bool,
}

/// The records of one key, after their cells were merged into the log.
struct Merged<'a> {
    key: ScopedDigest,
    /// The record of the admissions, and that of the refunds.
    records: [Option<&'a KeyRecord>; 2],
    fidelity: Fidelity,
    admitted: Gained,
    refunded: Gained,
}

/// The permits of one key that a record brings to this node.
#[derive(Default)]
struct Gained {
    permits: u64,
    uncharged: u64,
    /// The counts of cells without a baseline. This node may or may not have applied them before.
    unsure: u64,
    /// The permits that may have been admitted before a refund of this node that did not fit into the bucket.
    earlier: u64,
}

/// The permits of one key that the peer lacks: at least, and at most.
#[derive(Default)]
struct Lacked {
    least: u64,
    most: u64,
}

impl PeerLog {
    pub(in super::super) fn version_of(&self, run: RunId) -> Version {
        self.held.get(&run).map_or(Version::NONE, |held| held.version)
    }

    /// Returns whether the peer would still have the cell if it had ever received it.
    fn would_keep(&self, cell: &Cell) -> bool {
        let dropped = &self.notes.dropped;
        let at = dropped.binary_search_by_key(&cell.run, |dropped| dropped.run);
        self.held.contains_key(&cell.run) && !at.is_ok_and(|at| dropped[at].epoch >= cell.count.epoch)
    }
}

impl Replica {
    /// Returns whether this node lacks updates whose cells the peer has dropped.
    pub(in super::super) fn is_behind(&self, peer: &PeerLog) -> bool {
        let lacks = |dropped: &Dropped| {
            self.log.in_sync(dropped.run).is_some() && self.log.version_of(dropped.run) < dropped.version
        };
        peer.notes.dropped.iter().any(lacks)
    }

    /// Returns whether the peer lacks updates whose cells this node has dropped.
    pub(in super::super) fn is_ahead(&self, peer: &PeerLog) -> bool {
        let is_listed = |run| run == self.log.own() || peer.held.contains_key(&run);
        self.log.all_dropped().any(|dropped| is_listed(dropped.run) && peer.version_of(dropped.run) < dropped.version)
    }

    /// Merges a batch whose levels date from `as_of`. Calls `note_lag` with the publisher and the age of new updates.
    pub(in super::super) fn merge_batch(
        &mut self,
        batch: &RecordBatch,
        peer: &PeerLog,
        [as_of, now]: [Timestamp; 2],
        stats: &mut Stats,
        mut note_lag: impl FnMut(RunId, Duration),
    ) {
        // The levels reflect cells that are not attached. These cells must not count as new if they arrive later.
        for dropped in &peer.notes.dropped {
            self.log.note_dropped(Dropped { version: Version::NONE, ..*dropped });
        }
        self.collect_own_credits(now);
        let (is_ahead, is_behind) = (self.is_ahead(peer), self.is_behind(peer));
        let histories = peer.summary.and_then(|summary| summary.history_from).zip(self.history_from);
        let context = Context {
            peer,
            as_of,
            now,
            distrusts_levels: self.knows_refunds && is_ahead && !is_behind && !peer.notes.sends_all_levels,
            may_lower: is_behind
                && !is_ahead
                && histories.is_some_and(|(theirs, own)| theirs <= own)
                && peer.summary.is_some_and(|summary| summary.origin.includes(&self.origin())),
            may_overlap: self.may_overlap(peer),
        };
        for (first, second, fidelity) in batch.keys() {
            let Some(subject) = self.subject(first.scope) else {
                self.park_records(first, second, batch.quota_of(first.key()), &context, stats);
                continue;
            };
            let key = ScopedDigest { scope: subject.spec.id(), digest: first.digest };
            let quota = batch.quota_of(key);
            let mut meter = self.table.meter_for_update(&subject.spec, key.digest, quota, Adopt::IfFull, now);
            let records = if subject.is_refund { [second, Some(first)] } else { [Some(first), second] };
            self.knows_refunds |= records[1].is_some();
            let [admitted, refunded] = records.map(|record| {
                record
                    .map_or_else(Gained::default, |record| self.merge_cells(record, &meter, now, stats, &mut note_lag))
            });
            if admitted.unsure != 0 && records[0].is_some_and(|record| record.missing.is_none()) && meter.gcra.is_slow()
            {
                // The peer does not know the scope, so it cannot report how many of these permits still count.
                self.late_scopes.note_incomplete(key.scope);
            }
            // A bucket that was moved while this node's rules lagged cannot hold the peer's level.
            let is_too_small = quota.is_some() && first.missing.is_some_and(|missing| meter.gcra.cuts(missing));
            if is_too_small || ((admitted.permits != 0 || peer.replaces) && first.missing.is_some()) {
                meter = self.table.meter_for_update(&subject.spec, key.digest, quota, Adopt::Always, now);
            }
            let earlier = admitted.earlier;
            self.charge_key(&meter, Merged { key, records, fidelity, admitted, refunded }, &context, stats);
            self.repeat_refund(&meter, key, earlier, now);
        }
    }

    /// Merges the cells of a record into the log, and adds up their new permits.
    fn merge_cells(
        &mut self,
        record: &KeyRecord,
        meter: &Meter,
        now: Timestamp,
        stats: &mut Stats,
        note_lag: &mut impl FnMut(RunId, Duration),
    ) -> Gained {
        let (mut gained, refill_time) = (Gained::default(), meter.gcra.refill_time());
        for cell in &record.cells {
            let Some((new, has_baseline)) = self.merge_cell(record.key(), cell, now, stats) else { continue };
            let (permits, unsure) = (new.charge(refill_time), if has_baseline { 0 } else { cell.count.permits });
            gained.permits = gained.permits.saturating_add(permits);
            gained.uncharged = gained.uncharged.saturating_add(new.uncharged(refill_time));
            gained.unsure = gained.unsure.saturating_add(unsure);
            // Admissions wait for up to a second until they are published.
            let admitted_at = now.saturating_sub(Duration::from_secs(u64::from(cell.age_secs) + 1));
            if self.own_credits.may_precede(record.key(), admitted_at) {
                gained.earlier = gained.earlier.saturating_add(permits.max(unsure));
            }
            if new != NewPermits::default() {
                note_lag(cell.run, new.gap);
            }
        }
        gained
    }

    /// Merges a cell into the log. Returns its new permits, and whether the log could tell them from the old ones.
    /// Returns `None` if the cell cannot have new permits.
    fn merge_cell(
        &mut self,
        key: ScopedDigest,
        cell: &RunCell,
        now: Timestamp,
        stats: &mut Stats,
    ) -> Option<(NewPermits, bool)> {
        let has_baseline = self.log.has_baseline(key, cell.run, cell.count.epoch);
        // A cell with a baseline is merged even if its version counts as received, because that version may have been
        // skipped in favour of a later one.
        let was_dropped =
            !has_baseline && cell.version != Version::NONE && cell.version <= self.log.version_of(cell.run);
        if was_dropped || cell.run == self.log.own() {
            return None;
        }
        // An expired cell of a known run is one that this node missed in a partition. Other expired cells must not be
        // stored, or members would keep returning them to each other.
        if Duration::from_secs(cell.age_secs.into()) >= self.key_ttl && self.log.in_sync(cell.run).is_none() {
            self.log.note_skipped(cell, now);
            return Some((NewPermits::default(), false));
        }
        let new = self.log.apply_record(key, cell, now);
        stats.drops.cells_refused += u64::from(new.is_none());
        // The buckets have survived an engine panic, so they already reflect the permits of the former run.
        Some((new?, has_baseline)).filter(|_| Some(cell.run) != self.former_run)
    }

    /// Applies the records of a key's admissions and refunds to its bucket, as one net change.
    fn charge_key(&mut self, meter: &Meter, merged: Merged<'_>, context: &Context<'_>, stats: &mut Stats) {
        let Merged { key, records: [admissions, refunds], fidelity, admitted, refunded } = merged;
        let Context { peer, as_of, now, .. } = *context;
        let (is_slow, refill_time) = (meter.gcra.is_slow(), meter.gcra.refill_time());
        let is_whole = is_slow && fidelity != Fidelity::Partial && !context.may_overlap;
        let is_ignored =
            is_slow && context.distrusts_levels && !peer.replaces && (admitted.unsure, refunded.unsure) == (0, 0);
        let level = admissions.and_then(|record| record.missing).filter(|_| !is_ignored);
        let more = if is_whole { self.lacked(key, admissions, true, refill_time, peer) } else { Lacked::default() };
        let fewer = self.lacked(key.of_refunds(), refunds, is_whole, refill_time, peer);
        // The peer's credit cancels the admissions that the peer lacks, and nothing else.
        let their_credit = if let Fidelity::WithCredit(permits) = fidelity { permits } else { 0 };
        let level = level.map(|level| level.adjusted(more.least.saturating_sub(their_credit), fewer.most));

        let permits = admitted.permits - self.credits.take(key, admitted.permits, refill_time, now);
        let missing = level.map(|(missing, _)| missing);
        let credit =
            level.map_or(0, |(_, unmatched)| unmatched.saturating_add(their_credit.saturating_sub(more.least)));
        let refunded_permits = refunded.permits - self.overflows.take(key, refunded.permits, refill_time, now);
        let uncharged = admitted.uncharged;
        let mut charge = Charge { permits, refunded: refunded_permits, missing, credit, as_of, uncharged };
        if peer.replaces && level.is_some() {
            self.restored.note_replaced(self.table.salt().hash(key.digest));
            self.charge(meter, key, Charge { permits: 0, refunded: u64::MAX, ..charge }, now, stats);
            return;
        }
        let is_exact = is_whole && more.least == more.most && fewer.least == fewer.most;
        if level.is_none() || !is_exact {
            self.doubts.add(key, refunded.unsure, now);
            let left_over = self.charge(meter, key, charge, now, stats);
            return self.credits.add(key, left_over, now);
        }
        // The peer's sum is exact, so it corrects a refund that turns out too large.
        let replaces = context.may_lower && fidelity == Fidelity::Authoritative;
        let unsure = refunded.unsure.saturating_add(self.doubts.take(key, u64::MAX, refill_time, now));
        charge.refunded = if replaces { u64::MAX } else { charge.refunded.saturating_add(unsure) };
        let left_over = self.charge(meter, key, charge, now, stats);
        self.credits.add(key, left_over, now);
        // The sum has used up all refunds except the unmatched ones, and it leaves out this node's unpublished refund.
        let (_, own_unmatched) = missing.unwrap_or_default().adjusted(0, self.refund_beside_credit(meter, key, now));
        self.credits.correct(key, credit.saturating_add(own_unmatched));
    }

    /// Returns the permits in this node's cells of a key that the peer's level does not reflect. `sent` is the peer's
    /// record for these cells.
    fn lacked(
        &self,
        key: ScopedDigest,
        sent: Option<&KeyRecord>,
        is_whole: bool,
        refill_time: Duration,
        peer: &PeerLog,
    ) -> Lacked {
        let mut lacked = Lacked::default();
        for cell in self.log.cells_of(key).filter(|cell| cell.version > peer.version_of(cell.run)) {
            let theirs = sent.and_then(|sent| sent.cells.iter().find(|theirs| theirs.run == cell.run));
            let permits = match theirs {
                Some(theirs) if theirs.count >= cell.count => continue,
                Some(theirs) if theirs.count.epoch == cell.count.epoch => cell.count.permits - theirs.count.permits,
                _ => cell.count.permits,
            };
            lacked.most = lacked.most.saturating_add(permits);
            // Like missed permits, these count only if they cannot have been refilled already.
            let ages = peer.held.get(&cell.run).map(|held| held.age_secs).into_iter();
            let age = ages.chain(theirs.map(|theirs| theirs.age_secs)).min().filter(|age| *age != u32::MAX);
            let is_recent = age.is_some_and(|age| Duration::from_secs(age.into()) <= refill_time);
            if is_recent && (theirs.is_some() || (is_whole && peer.would_keep(&cell))) {
                lacked.least = lacked.least.saturating_add(permits);
            }
        }
        lacked
    }

    /// Merges the records of an unknown scope into the log, and parks what they reveal.
    fn park_records(
        &mut self,
        first: &KeyRecord,
        second: Option<&KeyRecord>,
        quota: Option<KeyQuota>,
        context: &Context<'_>,
        stats: &mut Stats,
    ) {
        let Context { peer, as_of, now, .. } = *context;
        for record in std::iter::once(first).chain(second) {
            for cell in &record.cells {
                let Some((new, has_baseline)) = self.merge_cell(record.key(), cell, now, stats) else { continue };
                if !has_baseline && first.missing.is_none() {
                    self.late_scopes.note_incomplete(record.scope);
                }
                self.late_scopes
                    .park(Update { key: record.key(), new, missing: None, as_of, is_backdated: false }, quota);
            }
        }
        let fewer = self.lacked(first.key().of_refunds(), second, false, Duration::ZERO, peer);
        let missing = first.missing.map(|level| level.adjusted(0, fewer.most).0);
        self.late_scopes
            .park(Update { key: first.key(), new: NewPermits::default(), missing, as_of, is_backdated: false }, quota);
    }
}
