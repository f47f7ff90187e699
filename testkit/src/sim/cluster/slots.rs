//! Access to the slots of in-flight limits, and nodes that behave like releases without them.

use std::sync::Arc;

use bytes::Bytes;
use peerlimit::{
    bucket::Timestamp,
    gossip::{
        Slots,
        wire::{ExactMessage, HEADER_LEN, RequestFrame, Tag},
    },
};

use super::Cluster;

/// An earlier release of the library.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Release {
    /// It knows no hand-over, like 0.1.1.
    WithoutHandover,
    /// It takes part in the hand-over, but knows no slots.
    WithoutSlots,
}

impl Cluster {
    /// Calls `change` with the slots and the time of node `index`, and then wakes its engine as the driver would.
    pub fn with_slots<T>(&mut self, index: usize, change: impl FnOnce(&Slots, Timestamp) -> T) -> T {
        let result = change(&self.slots(index), self.time_at(index));
        self.with_engine(index, |engine, now| engine.handle_slot_changes(now));
        result
    }

    pub fn slots(&self, index: usize) -> Arc<Slots> {
        self.engine(index).slots()
    }

    /// Returns the time on the clock of node `index`.
    pub fn time_at(&self, index: usize) -> Timestamp {
        self.clocks[index].local(self.now)
    }

    pub fn is_frozen(&self, index: usize) -> bool {
        self.nodes[index].held.is_some()
    }

    /// Removes from a datagram what an earlier release would not have sent, or would skip.
    pub(super) fn between_releases(&self, from: usize, to: usize, payload: Bytes) -> Bytes {
        let (sender, receiver) = (self.releases.get(&from), self.releases.get(&to));
        if sender.or(receiver).is_none() {
            return payload;
        }
        let (header, body) = payload.split_at(HEADER_LEN);
        let has_tag = |tag: &Tag| header[HEADER_LEN - 1] == *tag as u8;
        assert!(!has_tag(&Tag::Slots), "node {from} sent a frame that node {to} may not know");
        let message =
            [Tag::Requests, Tag::Answers].into_iter().find(has_tag).map(|tag| ExactMessage::decode(tag, body));
        let body = match message {
            Some(Ok(ExactMessage::Poll(report))) if receiver == Some(&Release::WithoutHandover) => {
                RequestFrame { number: report.clock.as_nanos(), requests: Vec::new() }.encode()
            }
            // The last byte of a report is `knows_slots`.
            Some(Ok(ExactMessage::Poll(_) | ExactMessage::Report(_, Some(_)))) if sender.is_some() => {
                body[..body.len() - 1].to_vec()
            }
            _ => return payload,
        };
        [header, &body].concat().into()
    }
}
