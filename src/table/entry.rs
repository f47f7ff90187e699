//! Access to one key's bucket, for every operation except the fast path of a decision.

use std::{cell::Cell, sync::Arc};

use crate::{
    bucket::{Now, Tat, Timestamp},
    crdt::Digest,
};

use super::{
    Rule, ScopeIndex, Table,
    group::{NewMarks, Slot},
    index::Chain,
    tiers::{Move, Tier},
};

/// One key in a locked chain. The key may have no bucket of its own.
///
/// An entry converts the bucket to the current quota, creates it when needed, and marks what must be published.
pub(super) struct Entry<'c> {
    access: &'c Access<'c>,
    chain: &'c Chain<'c>,
    slot: Option<Slot<'c>>,
    digest: Digest,
    /// The rule that applies to the bucket. It is newer than the caller's rule if the quota has just changed.
    pub(super) rule: Rule,
    /// The move to `rule`, if the bucket still has another quota; see [`Entry::adopt_rule`].
    pending: Option<Move>,
    /// Keeps the tier of `rule` from being freed before a bucket refers to it.
    pub(super) tier: Option<Arc<Tier>>,
}

/// Guard for the work that must follow a change once all locks are released: dropping it wakes the gossip task, and
/// grows the table. It must outlive the chains that its entries use.
pub(super) struct Access<'t> {
    table: &'t Table,
    now: Timestamp,
    is_urgent: Cell<bool>,
    new_keys: Cell<usize>,
}

impl Table {
    /// Locks a key, reads the clock, and calls `work` with the key's entry.
    pub(super) fn with_entry<R>(
        &self,
        rule: &Rule,
        digest: Digest,
        clock: impl Now,
        work: impl FnOnce(Entry<'_>) -> R,
    ) -> R {
        // Declared first, so that it is dropped after the lock is released.
        #[allow(clippy::needless_late_init, reason = "the order of declaration is the order of drops")]
        let access;
        let chain = self.index.lock(self.place(digest));
        access = self.access(clock.now());
        work(access.entry(&chain, rule, digest))
    }

    /// Finds the bucket of a key, whichever quota it has.
    pub(super) fn find<'c>(&self, chain: &'c Chain<'_>, scope: ScopeIndex, digest: Digest) -> Option<Slot<'c>> {
        chain.find(digest, |quota_id| self.tiers.scope_of(quota_id) == scope)
    }

    pub(super) fn access(&self, now: Timestamp) -> Access<'_> {
        Access { table: self, now, is_urgent: Cell::new(false), new_keys: Cell::new(0) }
    }
}

impl Access<'_> {
    /// Returns the entry of a key that belongs to `chain`.
    pub(super) fn entry<'c>(&'c self, chain: &'c Chain<'c>, rule: &Rule, digest: Digest) -> Entry<'c> {
        let (table, now) = (self.table, self.now);
        let slot = table.find(chain, rule.scope, digest);
        let mut entry = Entry { access: self, chain, slot, digest, rule: *rule, pending: None, tier: None };
        if slot.map_or(rule.quota_id.is_tier(), |slot| slot.quota_id() != rule.quota_id)
            && let Some(spec) = table.scopes.get(rule.scope)
        {
            (entry.rule, entry.tier) = table.current_rule(&spec, rule);
            if let Some(slot) = &slot {
                (entry.rule, entry.pending) = table.view(slot, &spec, entry.rule, now);
            }
        }
        entry
    }
}

impl Drop for Access<'_> {
    fn drop(&mut self) {
        if self.is_urgent.get() {
            self.table.raise_urgent();
        }
        // Each call of `grow` makes room for one new key.
        for _ in 0..self.new_keys.get() {
            self.table.sweep_counts(self.now);
            self.table.grow();
            self.table.shortage.report(self.now);
        }
    }
}

impl Entry<'_> {
    pub(super) fn now(&self) -> Timestamp {
        self.access.now
    }

    pub(super) fn has_bucket(&self) -> bool {
        self.slot.is_some()
    }

    /// Returns the TAT of the key's bucket, or that of its shared buckets if it has none.
    pub(super) fn tat(&self) -> Tat {
        let Access { table, now, .. } = self.access;
        let own = self.pending.map(|pending| pending.tat).or_else(|| self.slot.map(|slot| slot.tat()));
        own.unwrap_or_else(|| table.shared_tat(&self.rule, self.digest, *now))
    }

    /// Gives the bucket the quota of `rule`, so that it refills at that rate from now on.
    pub(super) fn adopt_rule(&mut self) {
        let Access { table, now, .. } = self.access;
        match self.slot.zip(self.pending.take()) {
            Some((slot, Move { tat, is_from_foreign: true })) => table.leave_foreign_tier(&slot, &self.rule, tat, *now),
            Some((slot, Move { tat, .. })) => table.move_bucket(&slot, self.rule.quota_id, tat),
            None => {}
        }
    }

    /// Returns whether the bucket has a quota that only peers have, and that does not apply to this request.
    pub(super) fn is_foreign(&self) -> bool {
        self.pending.is_some_and(|pending| pending.is_from_foreign)
    }

    /// Returns the bucket's unpublished admissions minus its unpublished refunds.
    pub(super) fn unpublished(&self) -> i64 {
        self.slot.map_or(0, |slot| slot.unpublished())
    }

    /// Stores a new TAT, and publishes the permits that this node has `admitted`. Falls back to the shared buckets if
    /// there is no room for a new bucket.
    pub(super) fn store(mut self, tat: Tat, admitted: u64) {
        self.adopt_rule();
        let (Access { table, now, new_keys, .. }, rule) = (self.access, &self.rule);
        let slot = self.slot.or_else(|| {
            new_keys.set(new_keys.get() + 1);
            table.insert(self.chain, rule.quota_id, self.digest, *now)
        });
        let Some(slot) = slot else { return table.share(rule.quota_id, self.digest, tat, admitted, *now) };
        let mut marks = table.consume(slot, tat, admitted, rule, *now);
        // If an update from a peer has nearly emptied the bucket, peers need this node's admissions without delay.
        if admitted == 0 && slot.unpublished() > 0 && table.publishes() {
            marks.urgent = slot.becomes_urgent(slot.unpublished().unsigned_abs(), tat, rule, *now);
        }
        self.mark(marks);
    }

    /// Stores the TAT after a refund by this node, and publishes the refund. Does nothing without a bucket.
    pub(super) fn store_refund(mut self, tat: Tat, refunded: u64) {
        self.adopt_rule();
        let Access { table, now, .. } = self.access;
        let Some(slot) = self.slot else { return };
        if refunded != 0 && table.publishes() {
            self.mark(slot.take_back(refunded, &self.rule, *now));
        }
        slot.set_tat(tat);
    }

    fn mark(&self, marks: NewMarks) {
        self.access.table.set_marks(self.chain.number(), marks);
        self.access.is_urgent.set(self.access.is_urgent.get() || marks.urgent);
    }
}
