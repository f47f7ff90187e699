//! Streams: the engine accepts or rejects them, and handles the frames that arrive on them.

use crate::bucket::Timestamp;

use super::{
    super::{
        state_exchange::Purpose,
        wire::{FrameError, MAX_FIRST_FRAME, SyncMessage, Tag},
    },
    Engine, Phase, StreamId,
    datagrams::count_drop,
};

impl Engine {
    /// Maximum number of open inbound streams, including those whose sender is not identified yet.
    const MAX_ACCEPTED: usize = 16;

    /// Accepts an inbound stream. At the stream limit, closes the oldest one whose sender is still unidentified, so
    /// that non-members cannot occupy all slots. This rarely affects members, which identify themselves immediately.
    ///
    /// Returns `None` if members occupy all slots, or if this node has left. The caller then closes the new stream.
    pub fn accept_stream(&mut self, now: Timestamp) -> Option<StreamId> {
        let accepted = || self.exchanges.open.iter().filter(|(_, exchange)| !exchange.is_opened_here());
        if self.phase == Phase::Left || accepted().count() >= Self::MAX_ACCEPTED {
            self.stats.drops.streams_refused += 1;
            // Streams are sorted by id, and new streams get higher ids, so the first match is the oldest stream.
            let silent = accepted().find(|(_, exchange)| !exchange.is_proven()).map(|(id, _)| *id);
            self.abort_exchange(now, silent.filter(|_| self.phase != Phase::Left)?);
        }
        Some(self.exchanges.add(Purpose::Answer, now))
    }

    /// Counts a stream that the driver rejected because too many were open.
    pub fn refuse_stream(&mut self) {
        self.stats.drops.streams_refused += 1;
    }

    /// Sends the next frame on a stream, if there is one. The driver calls this when the stream is connected, and
    /// after each frame that it has sent.
    pub fn handle_stream_writable(&mut self, now: Timestamp, id: StreamId) {
        let Some(exchange) = self.exchanges.open.get_mut(&id) else { return };
        let _in_exchange = exchange.span.clone().entered();
        if let Some(message) = exchange.next_piece(&self.replica, now) {
            if exchange.is_opened_here() && matches!(self.phase, Phase::Leaving { .. }) {
                self.phase.note_progress(now);
            }
            self.send_sync(id, &message);
        }
        self.end_if_over(now, id);
    }

    /// Handles a frame that arrived on a stream. `bytes` does not include the length prefix.
    pub fn handle_stream_frame(&mut self, now: Timestamp, id: StreamId, bytes: &[u8]) {
        self.notice_pause(now);
        self.notice_scopes(now);
        let Some(exchange) = self.exchanges.open.get_mut(&id) else { return };
        let _in_exchange = exchange.span.clone().entered();
        self.stats.frames_in += 1;
        self.stats.bytes_in += bytes.len() as u64;
        if !exchange.is_proven() && bytes.len() > MAX_FIRST_FRAME {
            self.stats.drops.bad_length += 1;
            return self.abort_exchange(now, id);
        }
        let mut scratch = std::mem::take(&mut self.datagrams.scratch);
        let message = self.seal.open_stream(now, &mut exchange.channel, bytes, &mut scratch).and_then(|frame| {
            let message = (frame.tag == Tag::Sync).then(|| SyncMessage::decode(frame.body));
            Ok((frame.sender, message.transpose()?))
        });
        self.datagrams.scratch = scratch;
        match message {
            Ok((_, None)) => self.stats.drops.unknown_tag += 1,
            Ok((sender, Some(message))) if self.roster.peers.contains_key(&sender) => {
                exchange.prove(sender);
                self.confirm(sender);
                self.handle_sync(now, id, sender, message);
            }
            Ok(_) => {
                self.stats.drops.not_a_member += 1;
                self.abort_exchange(now, id);
            }
            Err(error) => {
                count_drop(&mut self.stats.drops, error);
                // Skip messages with unknown tags: newer builds may send them. All other errors end the exchange.
                if !matches!(error, FrameError::UnknownTag(_)) {
                    self.abort_exchange(now, id);
                }
            }
        }
    }

    /// Handles a stream that the peer has closed, or that could not be opened.
    pub fn handle_stream_closed(&mut self, now: Timestamp, id: StreamId) {
        self.end_exchange(now, id, None);
    }
}
