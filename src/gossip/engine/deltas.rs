//! Updates from peers: the engine merges deltas into its log, and charges them to buckets.

use std::time::Duration;

use crate::{
    bucket::Timestamp,
    crdt::{Digest, NewPermits, RunId},
    table::{Charge, Rule},
};

use super::{super::wire::DeltaFrame, Engine, find_subject};

impl Engine {
    /// Records how late an update arrived. Does nothing if its publisher is not a peer.
    pub(super) fn note_lag(&mut self, publisher: RunId, age: Duration, now: Timestamp) {
        if let Some(peer) = self.peers.get_mut(&publisher) {
            peer.lag.note(age, now);
        }
    }

    pub(super) fn handle_deltas(&mut self, now: Timestamp, sender: RunId, frame: &DeltaFrame) {
        let is_departing = self.departed.get(&sender).is_some_and(|until| now < *until);
        if !self.confirm(sender) && !is_departing {
            self.stats.drops.not_a_member += 1;
            return;
        }
        // This node already has all updates in the frame. Either the sender repeated the datagram, or the network
        // duplicated it.
        if self.log.holds(sender, frame.from, frame.to) {
            return;
        }
        let arrival = self.pauses.arrival(now);
        let as_of = arrival.saturating_sub(frame.age);
        let mut oldest = Duration::ZERO;
        for delta in &frame.deltas {
            let Some(new) = self.log.apply_delta(sender, delta, arrival) else {
                self.stats.drops.cells_refused += 1;
                continue;
            };
            if new != NewPermits::default() {
                oldest = oldest.max(if new.missed == 0 { frame.age } else { new.gap });
            }
            if let Some(subject) = find_subject(&self.table, delta.scope) {
                let rule = subject.spec.rule();
                let mut charge = Charge { as_of, ..Charge::default() };
                add(&mut charge, &new, &rule);
                self.charge(&rule, subject.is_refund, delta.digest, charge, now);
            }
        }
        if !self.log.cover(sender, frame.from, frame.to, arrival) {
            self.stats.gaps += 1;
        }
        self.note_lag(sender, oldest.saturating_add(now.saturating_since(arrival)), now);
    }

    /// Applies the permits that a peer consumed or refunded to the local bucket of the key.
    pub(super) fn charge(&mut self, rule: &Rule, is_refund: bool, digest: Digest, charge: Charge, now: Timestamp) {
        if charge.is_empty() {
            return;
        }
        self.stats.merges += 1;
        if is_refund {
            self.table.refunded(rule, digest, charge.permits, now);
        } else {
            self.table.charge(rule, digest, charge, now);
        }
    }
}

/// Adds a cell's newly reported permits to a pending charge or refund.
pub(super) fn add(charge: &mut Charge, new: &NewPermits, rule: &Rule) {
    let refill_time = rule.gcra.refill_time();
    charge.permits = charge.permits.saturating_add(new.charge(refill_time));
    charge.uncharged = charge.uncharged.saturating_add(new.uncharged(refill_time));
}
