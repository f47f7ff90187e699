//! The latest refunds of keys that may be summed.
//!
//! Refunds go to all members, but reports and levels take other ways, so these can cross. A level may then lack a
//! refund, or a refund may arrive before its admission. Most members never get that admission, so unlike an
//! [unmatched](super::unmatched) refund, these wait for it only briefly.
//!
//! Test: `refund_that_overtakes_its_report_cancels_only_that`.

use std::{collections::BTreeMap, ops::RangeInclusive, time::Duration};

use crate::{bucket::Timestamp, crdt::ScopedDigest};

#[derive(Debug)]
pub(super) struct RecentRefunds {
    by_arrival: BTreeMap<(ScopedDigest, Timestamp), Refund>,
    /// At this number of refunds, further ones are not recorded.
    max_len: usize,
    has_overflowed: bool,
    next_expiry: Timestamp,
    /// Two messages may have crossed if they are at most this far apart.
    tolerance: Duration,
}

#[derive(Debug, Default)]
struct Refund {
    permits: u64,
    /// The part that did not fit into the bucket, and has cancelled no admission yet.
    unmatched: u64,
}

impl RecentRefunds {
    pub(super) fn new(max_len: usize, tolerance: Duration) -> Self {
        Self { by_arrival: BTreeMap::new(), max_len, has_overflowed: false, next_expiry: Timestamp::ZERO, tolerance }
    }

    pub(super) fn add(&mut self, key: ScopedDigest, permits: u64, unmatched: u64, now: Timestamp) {
        self.expire(now);
        if self.by_arrival.len() >= self.max_len {
            self.has_overflowed = true;
        } else if (permits, unmatched) != (0, 0) {
            let refund = self.by_arrival.entry((key, now)).or_default();
            refund.permits = refund.permits.saturating_add(permits);
            refund.unmatched = refund.unmatched.saturating_add(unmatched);
        }
    }

    fn range(&self, key: ScopedDigest, as_of: Timestamp) -> RangeInclusive<(ScopedDigest, Timestamp)> {
        (key, as_of.saturating_sub(self.tolerance))..=(key, Timestamp::MAX)
    }

    /// Returns the refunded permits that a peer may have lacked at the time `as_of`.
    pub(super) fn in_transit(&self, key: ScopedDigest, as_of: Timestamp) -> u64 {
        self.by_arrival.range(self.range(key, as_of)).fold(0, |sum, (_, refund)| sum.saturating_add(refund.permits))
    }

    /// Matches admissions of the time `as_of` with refunds that may have overtaken them. Returns the permits that remain.
    pub(super) fn cancel(&mut self, key: ScopedDigest, mut permits: u64, as_of: Timestamp) -> u64 {
        let range = self.range(key, as_of);
        for (_, refund) in self.by_arrival.range_mut(range) {
            let cancelled = permits.min(refund.unmatched);
            refund.unmatched -= cancelled;
            permits -= cancelled;
        }
        permits
    }

    /// Drops the refunds that no message can cross any more, not even a report that a silent summer has delayed.
    pub(super) fn expire(&mut self, now: Timestamp) {
        if now >= self.next_expiry {
            self.next_expiry = now.saturating_add(self.tolerance / 2);
            self.by_arrival.retain(|(_, at), _| now.saturating_since(*at) < self.tolerance.saturating_mul(2));
        }
    }

    /// Returns whether refunds were not recorded for lack of room since the last call.
    pub(super) fn take_overflow(&mut self) -> bool {
        std::mem::take(&mut self.has_overflowed)
    }
}
