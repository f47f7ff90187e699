//! Frames that have overtaken an earlier one, and wait for it.
//!
//! With a slow quota, a delta that follows a gap and has no baseline leaves the sender's versions open until the next
//! exchange. If the log is full, it may have dropped the cells by then, and the exchange sends all levels. So such a
//! frame first waits a moment, in case the gap is only one of order.
//!
//! In a mostly local scope, a refund that overtook an admission would open this node's share too early.

use std::time::Duration;

use crate::{
    bucket::Timestamp,
    crdt::{Delta, RunId},
    gossip::{RarePath, wire::DeltaFrame},
};

use super::{MergeTimes, Replica};

/// The frames that wait, in the order of their arrival.
#[derive(Debug)]
pub(super) struct Reordered {
    frames: Vec<Early>,
    patience: Duration,
}

/// A frame that waits.
#[derive(Debug)]
pub(in crate::gossip) struct Early {
    pub(in crate::gossip) sender: RunId,
    pub(in crate::gossip) frame: DeltaFrame,
    pub(in crate::gossip) arrived: Timestamp,
}

impl Reordered {
    /// The most frames that wait. They take up to 400 kB.
    const MAX_FRAMES: usize = 64;

    pub(super) fn new(push_gap: Duration) -> Self {
        Self { frames: Vec::new(), patience: push_gap }
    }
}

impl Replica {
    /// Keeps a frame that should wait for an earlier one. Returns any other frame.
    pub(in crate::gossip) fn hold_if_early(
        &mut self,
        sender: RunId,
        frame: DeltaFrame,
        MergeTimes { as_of: at, now }: MergeTimes,
    ) -> Option<DeltaFrame> {
        // Even a cell that the log has now may be dropped to make room for the frame's other cells.
        let needs_baseline =
            |(index, delta): (usize, &Delta)| delta.from != 0 && self.is_slow(delta, frame.quotas.get(index).copied());
        let is_mostly_local = |delta: &Delta| self.subject(delta.scope).is_some_and(|of| of.spec.is_mostly_local());
        // After a pause, only the order of the frames shows which admissions precede a refund.
        let waits = at == now
            && frame.from > self.log.version_of(sender)
            && self.reordered.frames.len() < Reordered::MAX_FRAMES
            && (frame.deltas.iter().enumerate().any(needs_baseline) || frame.deltas.iter().any(is_mostly_local));
        if !waits {
            return Some(frame);
        }
        RarePath::FrameHeld.mark();
        self.reordered.frames.push(Early { sender, frame, arrived: now });
        None
    }

    /// Returns a frame whose gap has closed, or that has waited long enough.
    pub(in crate::gossip) fn release_frame(&mut self, now: Timestamp) -> Option<Early> {
        let deadline = self.next_release();
        let frames = &mut self.reordered.frames;
        let closed = frames.iter().position(|early| early.frame.from <= self.log.version_of(early.sender));
        let overdue = || {
            let sender = frames.first().filter(|_| deadline <= now)?.sender;
            (0..frames.len()).filter(|at| frames[*at].sender == sender).min_by_key(|at| frames[*at].frame.from)
        };
        closed.or_else(overdue).map(|at| frames.remove(at))
    }

    /// Returns when to call [`Replica::release_frame`] at the latest.
    pub(in crate::gossip) fn next_release(&self) -> Timestamp {
        self.reordered
            .frames
            .first()
            .map_or(Timestamp::MAX, |oldest| oldest.arrived.saturating_add(self.reordered.patience))
    }
}
