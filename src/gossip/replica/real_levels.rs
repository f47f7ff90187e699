//! The real levels of buckets while this node may use only a share of the quota.
//!
//! The table enforces a share by charging more than each permit costs. With a slow quota, that surcharge would outlast
//! the partition by far. So this module tracks the levels without it. Peers get these levels, and the buckets return to
//! them when no member is missing any more.

use std::mem;

use crate::{
    bucket::{Missing, Tat, Timestamp},
    crdt::ScopedDigest,
    table::{Charge, Merge, Meter, ScopeSpec, Table, Unpublished},
};

use super::super::{RarePath, SnapshotState};

#[derive(Debug)]
pub(super) struct RealLevels {
    /// When the share was reduced; `None` while this node may use the whole quota.
    since: Option<Timestamp>,
    /// Has the real level of each key that was used since then, because snapshots need these levels too.
    state: SnapshotState,
    /// At this number of keys, further keys keep their surcharge.
    max_keys: usize,
    /// Whether a refund has filled a bucket before its key was tracked. The real level may then be too low.
    has_guessed: bool,
}

impl RealLevels {
    pub(super) fn new(max_keys: usize, state: SnapshotState) -> Self {
        Self { since: None, state, max_keys, has_guessed: false }
    }

    pub(super) fn is_active(&self) -> bool {
        self.since.is_some()
    }

    fn tracked(&self, key: ScopedDigest) -> Option<(Missing, Timestamp)> {
        self.is_active().then(|| self.state.real_levels().lock().get(&key).copied())?
    }

    pub(super) fn begin(&mut self, now: Timestamp) {
        self.since.get_or_insert(now);
    }

    /// Returns whether buckets with this meter return to their real level. After more than a refill time they do not:
    /// the updates of the other side are then too old to be charged, so the key would get another burst.
    fn applies_to(&self, meter: &Meter, now: Timestamp) -> bool {
        self.since.is_some_and(|since| meter.gcra.is_slow() && now.saturating_since(since) <= meter.gcra.refill_time())
    }

    /// Returns the real level of a key, if it differs from that of its bucket.
    pub(super) fn get(&self, meter: &Meter, key: ScopedDigest, now: Timestamp) -> Option<Missing> {
        let (missing, at) = self.tracked(key).filter(|_| self.applies_to(meter, now))?;
        Some(meter.gcra.missing(meter.gcra.raise(Tat::FULL, at, missing), now))
    }

    /// Records permits that this node is about to publish. The bucket already reflects them.
    pub(super) fn note_published(&mut self, table: &Table, spec: &ScopeSpec, own: &Unpublished, now: Timestamp) {
        if !self.is_active() {
            return;
        }
        let (meter, key) =
            (table.meter_of_bucket(spec, own.digest).0, ScopedDigest { scope: spec.id(), digest: own.digest });
        let (permits, refunded) = if own.is_refund { (0, own.permits) } else { (own.permits, 0) };
        self.has_guessed |= own.is_refund
            && self.applies_to(&meter, now)
            && self.tracked(key).is_none()
            && table.is_full(spec.index(), key.digest, now);
        let before = || {
            let tat = meter.gcra.raise(Tat::FULL, now, table.missing(&meter, key.digest, now));
            // A refund that has filled the bucket may have returned no surcharge.
            let gcra = if tat.is_full_since(now) { meter.gcra.whole() } else { meter.gcra };
            gcra.missing_without(tat, now, permits.cast_signed() - refunded.cast_signed())
        };
        self.update(&meter, key, Charge { refunded, ..Charge::of(permits, now) }, before, now);
    }

    /// Records an update from peers. The bucket does not reflect it yet.
    pub(super) fn note_charge(
        &mut self,
        table: &Table,
        meter: &Meter,
        key: ScopedDigest,
        charge: Charge,
        now: Timestamp,
    ) {
        // A level alone adds no surcharge.
        if (charge.permits, charge.refunded) != (0, 0) || charge.merge == Merge::Replace || self.tracked(key).is_some()
        {
            self.update(meter, key, charge, || table.missing(meter, key.digest, now), now);
        }
    }

    /// Applies a charge to a key's real level. `before` returns that level if the key is not tracked yet.
    fn update(
        &mut self,
        meter: &Meter,
        key: ScopedDigest,
        charge: Charge,
        before: impl Fn() -> Missing,
        now: Timestamp,
    ) {
        if !self.applies_to(meter, now) {
            return;
        }
        let mut by_key = self.state.real_levels().lock();
        if by_key.len() >= self.max_keys && !by_key.contains_key(&key) {
            return;
        }
        let gcra = meter.gcra.whole();
        let (missing, at) = by_key.get(&key).copied().unwrap_or_else(|| (before(), now));
        let (after, _left_over) = charge.applied_to(&gcra, gcra.raise(Tat::FULL, at, missing), 0, now);
        if by_key.insert(key, (gcra.missing(after, now), now)).is_none() && by_key.len() == self.max_keys {
            tracing::warn!(
                keys = self.max_keys,
                "too many keys used while members are missing; further keys keep their surcharge; raise max_memory"
            );
        }
    }

    /// Returns all buckets to their real levels. Call this after the share has become the whole quota again.
    /// Returns whether some of these levels may be too low.
    pub(super) fn restore(&mut self, table: &Table, now: Timestamp) -> bool {
        let by_key = mem::take(&mut *self.state.real_levels().lock());
        for (key, (missing, at)) in by_key {
            let meter = table.scopes().find(key.scope).map(|spec| table.meter_of_bucket(&spec, key.digest).0);
            if let Some(meter) = meter.filter(|meter| self.applies_to(meter, now)) {
                RarePath::SurchargeRemoved.mark();
                table.charge(&meter, key.digest, Charge::replacing(missing, at), now);
            }
        }
        self.since = None;
        mem::take(&mut self.has_guessed)
    }
}
