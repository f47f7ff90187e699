//! Sends this node's bans to all peers. Anti-entropy repairs what these datagrams miss.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;

use crate::{
    bucket::Timestamp,
    gossip::wire::{BANS_PER_DATAGRAM, Tag, encode_bans},
};

use super::Publisher;

#[derive(Debug, Default)]
pub(super) struct BanPush {
    /// The earliest time for the next round of new bans.
    next_round: Timestamp,
    /// Frames to send again, in case the network has lost them. Sorted by the time at which they are due.
    repetitions: VecDeque<(Timestamp, Vec<Bytes>)>,
}

impl BanPush {
    /// Maximum number of frames in one round.
    const FRAMES: usize = 8;
    /// Minimum time between two rounds, and the time between the copies of a frame.
    const GAP: Duration = Duration::from_millis(5);
    /// How many times each frame is sent. With 10 % packet loss, a peer misses one frame in 10,000.
    const COPIES: u32 = 4;

    pub(super) fn next_timeout(&self, has_unpublished: bool) -> Timestamp {
        let round = if has_unpublished { self.next_round } else { Timestamp::MAX };
        self.repetitions.front().map_or(round, |(due, _)| round.min(*due))
    }
}

impl Publisher<'_> {
    /// Sends the next round of new bans, whatever the pace.
    pub(in crate::gossip) fn flush_bans(&mut self, now: Timestamp) {
        self.state.bans.next_round = now;
        self.push_bans(now);
    }

    pub(super) fn push_bans(&mut self, now: Timestamp) {
        while let Some((_, frames)) = self.state.bans.repetitions.pop_front_if(|(due, _)| *due <= now) {
            self.core.send_to_peers(&frames);
        }
        if now < self.state.bans.next_round || !self.core.replica.table.bans().has_unpublished() {
            return;
        }
        let bans = self.core.replica.table.bans().take_unpublished(BanPush::FRAMES * BANS_PER_DATAGRAM, now);
        let seal = |bans| self.core.seal.datagram(Tag::Bans, &encode_bans(bans));
        let frames: Vec<Bytes> = bans.chunks(BANS_PER_DATAGRAM).filter_map(seal).collect();
        self.core.send_to_peers(&frames);
        // A flood of lockouts may add at most half of the datagram budget.
        let datagrams = (frames.len() as u32 * BanPush::COPIES).saturating_mul(self.state.schedule.costs().peers());
        let cost = (Duration::from_secs(2) / self.core.config.pace.datagram_budget).saturating_mul(datagrams);
        let push = &mut self.state.bans;
        push.next_round = now.saturating_add(cost.max(BanPush::GAP));
        push.repetitions
            .extend((1..BanPush::COPIES).map(|copy| (now.saturating_add(BanPush::GAP * copy), frames.clone())));
        push.repetitions.make_contiguous().sort_by_key(|(due, _)| *due);
    }
}
