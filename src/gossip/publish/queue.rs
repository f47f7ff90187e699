//! The queue: the deltas of exact requests that are in the log, but have not been sent yet.
//!
//! Pacing cannot hold them back for long, because they do not add up in the table like other permits. So they wait for
//! at most one round, or until they fill a datagram. They do not count against the budget of other updates.
//!
//! The exception is a *quiet* queue, which has only strict admissions of keys that are not urgent. It waits longer, and is
//! not resent: receipts carry its admissions through a crash, and anti-entropy repairs a loss.

use std::{mem, slice};

use crate::{
    bucket::Timestamp,
    crdt::{Delta, Digest},
    gossip::wire::DeltaWriter,
    table::{Meter, Unpublished},
};

use super::{Publisher, schedule::Kind};

#[derive(Debug, Default)]
pub(super) struct Queue {
    writer: DeltaWriter,
    len: usize,
    /// Whether any delta must be sent soon, and resent.
    is_urgent: bool,
    /// The key and the permits of each other delta. There are at most [`Queue::MAX_LEN`].
    quiet: Vec<(Digest, u64)>,
}

impl Queue {
    /// Number of deltas that usually fit into one datagram.
    pub(super) const MAX_LEN: usize = 40;

    /// Returns how the queue must be sent, or `None` if it is empty.
    pub(super) fn kind(&self) -> Option<Kind> {
        match self {
            Self { len: 0, .. } => None,
            Self { is_urgent: true, .. } => Some(Kind::Queue),
            Self { is_urgent: false, .. } => Some(Kind::Quiet),
        }
    }

    /// Returns the permits of a key that are not sent yet, including those of an admission.
    fn permits_with(&self, admission: &Unpublished) -> u64 {
        let earlier = self.quiet.iter().filter(|(digest, _)| *digest == admission.digest);
        earlier.fold(admission.permits, |sum, (_, permits)| sum.saturating_add(*permits))
    }
}

impl Publisher<'_> {
    /// The number of `anti_entropy_interval`s in which a lost frame reaches all members.
    const REPAIR_INTERVALS: u32 = 10;

    /// Adds a key's permits to the log now, and sends them within one round. Returns their delta.
    pub(in super::super) fn publish_soon(&mut self, unpublished: &Unpublished, now: Timestamp) -> Option<Delta> {
        self.enqueue(unpublished, true, now)
    }

    /// Like [`Self::publish_soon`], for an admission that gets a receipt. It may wait longer, unless its key is urgent.
    pub(in super::super) fn publish_with_receipt(
        &mut self,
        admission: &Unpublished,
        meter: &Meter,
        now: Timestamp,
    ) -> Option<Delta> {
        let peers = self.core.roster.peers.len() as u64;
        let weight = self.state.queue.permits_with(admission).saturating_mul(2 * peers);
        let remaining = self.core.replica.table.peek(meter, admission.digest, 0, now).remaining;
        // If the log drops the cells of a lost frame before their repair, the nodes can merge only partially.
        // So the admissions are repeated if the log is too short.
        // Test: `lost_broadcasts_cause_no_partial_merge_with_a_short_log`.
        let repair_time = self.core.config.pace.anti_entropy_interval.saturating_mul(Self::REPAIR_INTERVALS);
        let is_log_short = self.core.replica.log().has_lacked_room_since(now.saturating_sub(repair_time));
        self.enqueue(admission, weight > remaining || is_log_short, now)
    }

    fn enqueue(&mut self, unpublished: &Unpublished, is_urgent: bool, now: Timestamp) -> Option<Delta> {
        self.core.stats.published += if unpublished.is_refund { 0 } else { unpublished.permits };
        self.state.schedule.note_queued(now);
        let queue = &mut self.state.queue;
        let mut last = None;
        queue.writer.separate_age(unpublished.age, self.core.replica.age_tolerance());
        self.core.replica.publish(slice::from_ref(unpublished), now, |delta| {
            queue.writer.push_with_quota(&delta, unpublished.quota, unpublished.age);
            queue.len += 1;
            if is_urgent {
                queue.is_urgent = true;
            } else {
                queue.quiet.push((delta.digest, delta.to - delta.from));
            }
            last = Some(delta);
        });
        if queue.len >= Queue::MAX_LEN {
            self.send_queued(now);
        }
        last
    }

    pub(super) fn send_queued_if_due(&mut self, now: Timestamp) {
        if self.state.queue.kind().is_some_and(|kind| self.state.schedule.queue_from(kind) <= now) {
            self.send_queued(now);
        }
    }

    pub(in super::super) fn send_queued(&mut self, now: Timestamp) {
        if let Some(kind) = self.state.queue.kind() {
            self.send_queue_as(kind, now);
        }
    }

    pub(super) fn send_queue_as(&mut self, kind: Kind, now: Timestamp) {
        if self.state.queue.len != 0 {
            let queue = mem::take(&mut self.state.queue);
            self.send_deltas(kind, queue.writer, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::gossip::{
        tests::{Parts, at},
        wire::DeltaFrame,
    };

    /// What a node does in one millisecond, with the permits of a key. Each key has 100.
    #[derive(Clone, Copy)]
    enum Step {
        Strict(&'static str, u64),
        WithoutReceipt(&'static str, u64),
        Approximate(&'static str, u64),
    }

    use Step::*;

    /// Returns when a node with two peers sends frames to one of them, and the permits of their deltas.
    fn play(steps: &[(u64, Step)]) -> Vec<(u64, Vec<u64>)> {
        let mut node = Parts::new(1, &[2, 3]);
        let mut sent = Vec::new();
        for millis in 0..100 {
            let now = at(millis);
            for (_, step) in steps.iter().filter(|(time, _)| *time == millis) {
                let (Strict(key, permits) | WithoutReceipt(key, permits) | Approximate(key, permits)) = *step;
                node.consume_for(key.as_bytes(), permits);
                if matches!(step, Approximate(..)) {
                    continue;
                }
                let meter = node.scope.meter();
                let digest = node.scope.digest(key.as_bytes());
                let admission = node.core.replica.table.take_unpublished(&meter, digest, now).unwrap();
                match step {
                    Strict(..) => node.publisher().publish_with_receipt(&admission, &meter, now),
                    _ => node.publisher().publish_soon(&admission, now),
                };
            }
            if node.publish.next_timeout(&node.core) <= now {
                node.publisher().handle_timeout(now);
                assert!(node.publish.next_timeout(&node.core) > now, "the driver would spin at {millis} ms");
            }
            for transmit in node.transmits().iter().step_by(2) {
                let frame = DeltaFrame::decode(node.decode(transmit).body).unwrap();
                sent.push((millis, frame.deltas.iter().map(|delta| delta.to - delta.from).collect()));
            }
        }
        sent
    }

    /// Returns the frames of a first admission, and of a batch that is resent twice.
    fn first_and_thrice(millis: u64, permits: &[u64]) -> Vec<(u64, Vec<u64>)> {
        [(0, vec![1])].into_iter().chain([0, 5, 10].map(|later| (millis + later, permits.to_vec()))).collect()
    }

    #[test]
    fn quiet_keys_are_sent_once_and_at_most_every_20_ms() {
        let sent = play(&[(0, Strict("a", 1)), (1, Strict("b", 2)), (19, Strict("c", 3)), (70, Strict("a", 4))]);
        assert_eq!(sent, [(0, vec![1]), (20, vec![2, 3]), (70, vec![4])]);
    }

    #[test]
    fn key_near_its_limit_is_sent_within_a_round_and_resent() {
        let after_first = |permits| play(&[(0, Strict("a", 1)), (1, Strict("b", permits)), (2, Strict("c", 3))]);
        // The key is urgent once 2 * 2 peers * permits exceed the rest.
        assert_eq!(after_first(20), [(0, vec![1]), (20, vec![20, 3])]);
        assert_eq!(after_first(21), first_and_thrice(5, &[21, 3]));
    }

    #[test]
    fn waiting_admissions_of_one_key_add_up() {
        let with_key = |key| play(&[(0, Strict("a", 1)), (1, Strict("b", 11)), (9, Strict(key, 10))]);
        assert_eq!(with_key("c"), [(0, vec![1]), (20, vec![11, 10])]);
        assert_eq!(with_key("b"), first_and_thrice(9, &[11, 10]));
    }

    #[test]
    fn delta_without_a_receipt_takes_the_quiet_keys_along() {
        let sent = play(&[(0, Strict("a", 1)), (1, Strict("b", 2)), (7, WithoutReceipt("c", 3))]);
        assert_eq!(sent, first_and_thrice(7, &[2, 3]));
    }

    #[test]
    fn quiet_keys_precede_a_push_but_are_not_resent_with_it() {
        let sent = play(&[(0, Strict("a", 1)), (1, Strict("b", 2)), (7, Approximate("c", 90))]);
        assert_eq!(sent, [(0, vec![1]), (7, vec![2]), (7, vec![90]), (12, vec![90]), (17, vec![90])]);
    }
}
