//! The frames of the last delivery time, for an owner that lacks one.
//!
//! A recall waits for each member's latest update of its key. A flush is sent only once, and so is a push while other keys
//! need the budget. An owner that repeats its recall may lack that update, so the member sends the frame to it again.
//!
//! Test: `bursts_under_loss_get_no_more_beside_a_neighbour`.

use std::{collections::VecDeque, time::Duration};

use smallvec::SmallVec;

use crate::{
    bucket::Timestamp,
    crdt::{RunId, Version},
    gossip::wire::{DeltaFrame, Tag},
};

use super::{
    Publisher,
    schedule::{Kind, RESEND_AFTER},
};

/// The latest frames, in the order of their versions.
#[derive(Debug, Default)]
pub(super) struct SentFrames(VecDeque<Sent>);

#[derive(Debug)]
struct Sent {
    at: Timestamp,
    tag: Tag,
    body: Vec<u8>,
    /// The recalls whose answers have named an update of this frame.
    recalls: SmallVec<u64, 2>,
}

impl SentFrames {
    /// The most frames. They take less than 2 MiB.
    const MAX_FRAMES: usize = 512;
    /// The most recalls for one frame, which has fewer keys.
    const MAX_RECALLS: usize = 64;

    pub(super) fn add(&mut self, tag: Tag, body: Vec<u8>, now: Timestamp) {
        if self.0.len() >= Self::MAX_FRAMES {
            self.0.pop_front();
        }
        self.0.push_back(Sent { at: now, tag, body, recalls: SmallVec::new() });
    }

    /// Records that a recall waits for a version. Returns its frame if the owner may have lost it.
    fn note_recall(
        &mut self,
        recall: u64,
        version: Version,
        max_age: Duration,
        now: Timestamp,
    ) -> Option<(Tag, Vec<u8>)> {
        let earlier = self.0.partition_point(|sent| DeltaFrame::version_before(&sent.body) < Some(version));
        let sent = self.0.get_mut(earlier.checked_sub(1)?)?;
        if !sent.recalls.contains(&recall) {
            if sent.recalls.len() < Self::MAX_RECALLS {
                sent.recalls.push(recall);
            }
            return None;
        }
        // The answer may just have overtaken a new frame. An old frame would wrongly put the owner in sync as of now.
        let age = now.saturating_since(sent.at);
        (RESEND_AFTER..=max_age).contains(&age).then(|| (sent.tag, DeltaFrame::aged(&sent.body, age)))
    }
}

impl Publisher<'_> {
    /// Sends the update for which an owner's recall waits, unless the owner should have it.
    pub(in super::super) fn send_recalled(&mut self, owner: RunId, recall: u64, version: Version, now: Timestamp) {
        self.send_queue_as(Kind::Recalled, now);
        let max_age = self.core.config.pace.delivery_time();
        if let Some((tag, body)) = self.state.sent.note_recall(recall, version, max_age, now) {
            self.core.send_to_member(owner, tag, &body);
        }
    }
}
