//! Datagrams that the engine receives and sends, and the counters of dropped datagrams.

use std::{collections::VecDeque, net::SocketAddr};

use bytes::Bytes;

use crate::{bucket::Timestamp, crdt::RunId};

use super::{
    super::{
        Drops,
        wire::{DeltaFrame, Frame, FrameError, MAX_DATAGRAM, Tag, is_from},
    },
    Engine, Transmit,
};

/// The buffers for datagrams.
#[derive(Debug, Default)]
pub(super) struct Datagrams {
    /// The send queue.
    pub(super) transmits: VecDeque<Transmit>,
    /// Buffer for the contents of decrypted frames.
    pub(super) scratch: Vec<u8>,
}

impl Engine {
    /// Capacity of the send queue, in datagrams. Enough to flush pending updates to a large cluster.
    const MAX_TRANSMITS: usize = 1 << 16;

    /// Handles a datagram that arrived. Invalid datagrams are dropped and counted by cause.
    pub fn handle_datagram(&mut self, now: Timestamp, bytes: &[u8]) {
        self.stats.frames_in += 1;
        self.stats.bytes_in += bytes.len() as u64;
        self.notice_pause(now);
        self.notice_scopes(now);
        if bytes.len() > MAX_DATAGRAM {
            self.stats.drops.bad_length += 1;
            return;
        }
        if is_from(bytes, self.config.run) && self.roster.take_echo(bytes) {
            self.stats.duplicates += 1;
            return;
        }
        let mut scratch = std::mem::take(&mut self.datagrams.scratch);
        match self.seal.open(now, bytes, &mut scratch) {
            Ok(frame) => self.handle_frame(now, &frame),
            Err(FrameError::Duplicate) => self.stats.duplicates += 1,
            Err(error) => count_drop(&mut self.stats.drops, error),
        }
        self.datagrams.scratch = scratch;
    }

    fn handle_frame(&mut self, now: Timestamp, frame: &Frame<'_>) {
        match frame.tag {
            Tag::Swim => self.handle_swim(now, frame.body),
            Tag::Bans => self.handle_bans(now, frame),
            Tag::Deltas | Tag::DeltasWithQuotas => match DeltaFrame::decode_as(frame.tag, frame.body) {
                Ok(deltas) => self.handle_deltas(now, frame.sender, deltas),
                Err(error) => count_drop(&mut self.stats.drops, error),
            },
            Tag::Sums => {
                if let Err(error) = self.handle_sums(now, frame) {
                    count_drop(&mut self.stats.drops, error);
                }
            }
            Tag::Leave => match self.roster.peers.get_mut(&frame.sender) {
                Some(peer) => {
                    peer.is_leaving = true;
                    self.follow_peers(now);
                    self.choose_summers(now);
                }
                None => self.stats.drops.not_a_member += 1,
            },
            Tag::Requests | Tag::Answers | Tag::Withdrawal | Tag::Handover | Tag::Slots => {
                let handle = if frame.tag == Tag::Slots { Self::handle_slots } else { Self::handle_exact };
                if !self.confirm(frame.sender) {
                    self.stats.drops.not_a_member += 1;
                } else if let Err(error) = handle(self, now, frame) {
                    count_drop(&mut self.stats.drops, error);
                }
            }
            Tag::Sync | Tag::Sealed => self.stats.drops.unknown_tag += 1,
        }
    }

    /// Returns whether a run is a member, or has just left.
    pub(super) fn accepts_updates_of(&mut self, sender: RunId, now: Timestamp) -> bool {
        self.confirm(sender) || self.roster.departed.get(&sender).is_some_and(|until| now < *until)
    }

    fn handle_deltas(&mut self, now: Timestamp, sender: RunId, frame: DeltaFrame) {
        if !self.accepts_updates_of(sender, now) {
            self.stats.drops.not_a_member += 1;
            return;
        }
        let at = self.pauses.arrival(now);
        if let Some(frame) = self.replica.hold_if_early(sender, frame, [at, now]) {
            self.merge_frame(sender, &frame, at, now);
            self.release_frames(now);
        }
    }

    /// Merges the frames that need not wait for an earlier one any longer.
    pub(super) fn release_frames(&mut self, now: Timestamp) {
        while let Some(early) = self.replica.release_frame(now) {
            self.merge_frame(early.sender, &early.frame, early.at, early.arrived);
        }
    }

    fn merge_frame(&mut self, sender: RunId, frame: &DeltaFrame, at: Timestamp, now: Timestamp) {
        if let Some(age) = self.replica.merge_frame(sender, frame, [at, now], &mut self.stats) {
            self.roster.note_lag(sender, age.saturating_add(now.saturating_since(at)), now);
            self.note_deltas(frame, now);
        }
    }

    pub(super) fn send_to_peers(&mut self, frames: &[Bytes]) {
        let addrs: Vec<SocketAddr> = self.roster.peers.values().map(|peer| peer.addr).collect();
        for payload in frames {
            for to in &addrs {
                self.transmit(Transmit { to: *to, payload: payload.clone() });
            }
        }
    }

    pub(super) fn transmit(&mut self, transmit: Transmit) {
        debug_assert!(transmit.payload.len() <= MAX_DATAGRAM, "datagram of {} bytes", transmit.payload.len());
        if self.datagrams.transmits.len() >= Self::MAX_TRANSMITS {
            // The send queue is full, so this datagram is dropped. Peers receive its updates later, by anti-entropy.
            self.stats.drops.backlog += 1;
            return;
        }
        self.stats.frames_out += 1;
        self.stats.bytes_out += transmit.payload.len() as u64;
        self.datagrams.transmits.push_back(transmit);
    }
}

pub(super) fn count_drop(drops: &mut Drops, error: FrameError) {
    let counter = match error {
        FrameError::TooShort => &mut drops.bad_length,
        FrameError::Version(_) => &mut drops.wire_version,
        FrameError::ForeignCluster => &mut drops.foreign_cluster,
        FrameError::UnknownTag(_) => &mut drops.unknown_tag,
        FrameError::Malformed => &mut drops.malformed,
        FrameError::Unsealed => &mut drops.unsealed,
        FrameError::UnknownSecret => &mut drops.unknown_secret,
        FrameError::NotAuthentic => &mut drops.not_authentic,
        FrameError::Replayed | FrameError::Duplicate => &mut drops.replayed,
        FrameError::UnknownSenders => &mut drops.unknown_senders,
    };
    *counter += 1;
}
