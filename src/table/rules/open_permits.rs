//! What a node knows about *open* permits: those of refundable requests that are still in progress.
//!
//! Under a lockout, a key's permits are confirmed or not. The unconfirmed ones may be open, and return at any moment.
//! But they may also be final: from `check` or `charge`, from before the lockout was set, or from a node that has crashed.
//!
//! A node counts its own open permits. Those of a peer would arrive too late, because a burst is refused within one
//! round trip. So a node with peers assumes for a few seconds that the unconfirmed permits are open, unless a final
//! call on this node has spent the key. A mistake changes only a client's wait, never an admission or a ban.

use std::{collections::HashMap, ops::Range, time::Duration};

use crate::{bucket::Timestamp, crdt::Digest};

/// For how long a node assumes that a key's unconfirmed permits are open on its peers.
const ASSUMED_FOR: Duration = Duration::from_secs(10);
/// For how long a node remembers an admission, or that its assumption was wrong. A refund may never arrive.
const REMEMBERED_FOR: Duration = Duration::from_secs(60);

/// The open permits of one scope.
#[derive(Debug, Default)]
pub(in crate::table) struct OpenPermits {
    by_key: HashMap<Digest, Known>,
}

#[derive(Debug, Default)]
struct Known {
    /// The open permits on this node. They count until `open_until`.
    open: u64,
    open_until: Timestamp,
    /// The time in which the other unconfirmed permits count as final. Before it, they are assumed to be open.
    final_in: Range<Timestamp>,
}

impl Known {
    fn open_at(&self, now: Timestamp) -> u64 {
        if now < self.open_until { self.open } else { 0 }
    }
}

impl OpenPermits {
    /// If a new key does not fit, all keys are forgotten.
    const MAX_KEYS: usize = 4_096;

    /// Records the admission of a refundable request.
    pub(super) fn open(&mut self, key: Digest, permits: u64, now: Timestamp) {
        let known = self.known(key);
        let open = known.open_at(now).saturating_add(permits);
        *known = Known { open, open_until: now.saturating_add(REMEMBERED_FOR), ..Known::default() };
    }

    /// Records that permits were confirmed or refunded.
    pub(super) fn close(&mut self, key: Digest, permits: u64) {
        let Some(known) = self.by_key.get_mut(&key) else { return };
        known.open = known.open.saturating_sub(permits);
        if known.open == 0 && known.final_in.is_empty() {
            self.by_key.remove(&key);
        }
    }

    /// Forgets a key that was reset.
    pub(super) fn forget(&mut self, key: Digest) {
        self.by_key.remove(&key);
    }

    /// Records that a call has spent the key with permits that are never confirmed, and that count for `time`.
    pub(super) fn note_final(&mut self, key: Digest, time: Duration, now: Timestamp) {
        self.known(key).final_in = Timestamp::ZERO..now.saturating_add(time);
    }

    /// Returns the permits of a key that are open on this node.
    pub(super) fn on_this_node(&self, key: Digest, now: Timestamp) -> u64 {
        self.by_key.get(&key).map_or(0, |known| known.open_at(now))
    }

    /// Returns whether the other unconfirmed permits of a refused key are assumed to be open on peers.
    pub(super) fn assume_on_peers(&mut self, key: Digest, now: Timestamp) -> bool {
        let final_in = &mut self.known(key).final_in;
        if final_in.end <= now {
            let start = now.saturating_add(ASSUMED_FOR);
            *final_in = start..start.saturating_add(REMEMBERED_FOR);
        }
        now < final_in.start
    }

    fn known(&mut self, key: Digest) -> &mut Known {
        if self.by_key.len() >= Self::MAX_KEYS && !self.by_key.contains_key(&key) {
            self.by_key.clear();
        }
        self.by_key.entry(key).or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u64) -> Digest {
        Digest::from_words(number, 0)
    }

    fn at(seconds: u64) -> Timestamp {
        Timestamp::from_millis(seconds * 1_000)
    }

    #[test]
    fn permits_are_open_until_they_are_closed_or_a_minute_old() {
        let mut permits = OpenPermits::default();
        permits.open(key(1), 5, at(0));
        permits.close(key(1), 2);
        assert_eq!([59, 60].map(|second| permits.on_this_node(key(1), at(second))), [3, 0]);
        permits.open(key(1), 1, at(60));
        assert_eq!(permits.on_this_node(key(1), at(60)), 1);
        permits.close(key(1), 1);
        assert!(permits.by_key.is_empty());
    }

    #[test]
    fn client_that_keeps_retrying_gets_the_wait_of_the_quota_after_ten_seconds() {
        let mut permits = OpenPermits::default();
        let assumed = [100, 109, 110, 169, 170].map(|second| permits.assume_on_peers(key(1), at(second)));
        assert_eq!(assumed, [true, true, false, false, true]);
    }

    #[test]
    fn final_call_ends_the_assumption_until_its_permits_return_or_the_key_has_room() {
        let mut permits = OpenPermits::default();
        for number in 1..=3 {
            permits.note_final(key(number), Duration::from_secs(900), at(100));
        }
        assert_eq!([100, 999, 1_000].map(|second| permits.assume_on_peers(key(1), at(second))), [false, false, true]);
        permits.open(key(2), 1, at(200));
        permits.forget(key(3));
        assert!(permits.assume_on_peers(key(2), at(200)) && permits.assume_on_peers(key(3), at(200)));
    }

    #[test]
    fn flood_of_keys_takes_bounded_memory() {
        let mut permits = OpenPermits::default();
        (0..10_000).for_each(|number| permits.open(key(number), 1, at(0)));
        assert!(permits.by_key.len() <= OpenPermits::MAX_KEYS);
        assert_eq!(permits.on_this_node(key(9_999), at(0)), 1);
    }
}
