//! Credits: refunded permits that found their bucket full, because the admissions that they reverse are late.
//!
//! The same type keeps the reverse: admissions that found their bucket at its debt limit, because their refunds are late.

use std::{collections::BTreeMap, time::Duration};

use crate::{bucket::Timestamp, crdt::ScopedDigest};

/// The credits of all keys. A credit cancels only admissions that happened before its refund, so it never lets a key
/// exceed its burst.
#[derive(Debug)]
pub(super) struct Credits {
    by_key: BTreeMap<ScopedDigest, Credit>,
    /// At this number of keys, further credits are dropped. Their keys then have too few permits.
    max_keys: usize,
    /// How much later than it happened an admission may seem to be.
    tolerance: Duration,
}

#[derive(Clone, Copy, Debug, Default)]
struct Credit {
    /// Never 0.
    permits: u64,
    /// When the last refund arrived.
    at: Timestamp,
}

impl Credits {
    pub(super) fn new(max_keys: usize, tolerance: Duration) -> Self {
        Self { by_key: BTreeMap::new(), max_keys, tolerance }
    }

    pub(super) fn of(&self, key: ScopedDigest) -> u64 {
        self.by_key.get(&key).map_or(0, |credit| credit.permits)
    }

    pub(super) fn add(&mut self, key: ScopedDigest, permits: u64, now: Timestamp) {
        if permits != 0 && (self.by_key.len() < self.max_keys || self.by_key.contains_key(&key)) {
            let credit = self.by_key.entry(key).or_default();
            *credit = Credit { permits: credit.permits.saturating_add(permits), at: now };
        }
    }

    /// Returns whether an admission at `as_of` may have happened before the refund of the key's credit.
    pub(super) fn may_precede(&self, key: ScopedDigest, as_of: Timestamp) -> bool {
        self.by_key.get(&key).is_some_and(|credit| as_of.saturating_since(credit.at) <= self.tolerance)
    }

    /// Takes up to `most` permits from a key's credit, and returns how many. A credit lasts for one refill time.
    pub(super) fn take(&mut self, key: ScopedDigest, most: u64, refill_time: Duration, now: Timestamp) -> u64 {
        let Some(credit) = self.by_key.get_mut(&key) else { return 0 };
        let permits = if now.saturating_since(credit.at) <= refill_time { credit.permits } else { 0 };
        let taken = permits.min(most);
        credit.permits = permits - taken;
        if credit.permits == 0 {
            self.by_key.remove(&key);
        }
        taken
    }

    /// Changes the number of permits of a key's credit, if it has one.
    pub(super) fn correct(&mut self, key: ScopedDigest, permits: u64) {
        if permits == 0 {
            self.by_key.remove(&key);
        } else if let Some(credit) = self.by_key.get_mut(&key) {
            credit.permits = permits;
        }
    }

    /// Drops the credits from before `horizon`: their admissions have arrived, or never will.
    pub(super) fn expire(&mut self, horizon: Timestamp) {
        self.by_key.retain(|_, credit| horizon.saturating_since(credit.at) <= self.tolerance);
    }
}
