//! Publishing of consumed permits: early for urgent keys, periodically for all keys. A key is urgent if
//! `2 * peers * unpublished > remaining`, which mostly happens close to its limit.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;

use crate::{
    bucket::Timestamp,
    crdt::Delta,
    gossip::{Pace, phase::Phase, wire::DeltaWriter},
    table::Unpublished,
};

use super::Publisher;

/// Decides when updates are sent to peers.
///
/// `DESIGN.md` explains why nodes push, pace and repeat updates. [`Meter::push_weight`](crate::table::Meter) determines
/// which keys are urgent. It follows the countdown rule of distributed threshold monitoring (Cormode, Muthukrishnan,
/// Yi, "Algorithms for distributed functional monitoring", 2008). With this rule, emptying a full bucket causes about
/// `peers * log2(burst)` messages in the cluster.
///
/// Urgent keys are batched into shared datagrams. The periodic flush of all other keys runs in steps, and uses what is
/// left of the datagram budget.
#[derive(Debug)]
pub(super) struct Push {
    gap: Duration,
    /// Datagrams per second.
    budget: u32,
    pub(super) peers: u32,
    /// State of the GCRA that paces outgoing updates: its theoretical arrival time.
    paced_until: Timestamp,
    repetitions: VecDeque<Repetition>,
    flush: Option<Flush>,
    flush_interval: Duration,
    next_flush: Timestamp,
    /// Position in the table at which the next early push begins.
    pub(super) urgent_position: usize,
    /// The number of deltas that fit into a frame, judged by the last ones.
    per_frame: usize,
    /// Whether the last deltas needed both kinds of frames: with quotas, and without.
    is_mixed: bool,
    queue: Queue,
}

/// The deltas of strict requests that are in the log, but have not been sent yet.
///
/// Pacing cannot hold them back for long, because they do not add up in the table like other permits. So they are sent
/// once in each round, and whenever they fill a datagram. They do not count against the budget of other updates.
#[derive(Debug, Default)]
struct Queue {
    writer: DeltaWriter,
    len: usize,
    /// The end of the current round.
    next_send: Timestamp,
}

/// The flush in progress.
#[derive(Clone, Copy, Debug)]
struct Flush {
    /// Position in the table at which the next step of the flush begins.
    position: usize,
    /// When the flush becomes overdue. It then alternates with early pushes instead of yielding to them.
    late_from: Timestamp,
    /// Whether an early push was sent since the last step of this flush.
    was_overtaken: bool,
}

/// Frames that will be sent again, because the network may have lost some of them.
#[derive(Debug)]
struct Repetition {
    due: Timestamp,
    frames: Vec<Bytes>,
    /// Number of times that the frames have been sent.
    sent: u32,
}

impl Push {
    /// Number of pushes that may be sent back to back before pacing applies.
    const BURST_ROUNDS: u32 = 8;
    /// Time after which a node sends updates again, in case the network has lost them.
    const REPEAT_AFTER: Duration = Duration::from_millis(5);
    /// How many times each push is resent. With two resends and 10 % packet loss, a peer misses one datagram in a
    /// thousand.
    const REPETITIONS: u32 = 2;
    /// Maximum number of pushes waiting to be resent. Further pushes are sent only once.
    const MAX_WAITING: usize = 16;
    /// How long early pushes may hold up the periodic flush. Without this limit, one hot key would starve all others.
    const MAX_FLUSH_DELAY: Duration = Duration::from_millis(20);
    /// A round has room for this many more deltas, because one too many would cost a whole frame.
    const SPARE_DELTAS: usize = 4;

    pub(super) fn new(pace: &Pace, first_flush: Timestamp) -> Self {
        Self {
            gap: pace.push_gap,
            budget: pace.datagram_budget,
            peers: 0,
            paced_until: Timestamp::ZERO,
            repetitions: VecDeque::new(),
            flush: None,
            flush_interval: pace.sync_interval,
            next_flush: first_flush,
            urgent_position: 0,
            per_frame: Publisher::MAX_QUEUED,
            is_mixed: false,
            queue: Queue::default(),
        }
    }

    /// Returns when the next flush begins, or updates that were taken from the table are due to be sent or resent.
    pub(super) fn next_timeout(&self) -> Timestamp {
        let repetition = self.repetitions.front().map_or(Timestamp::MAX, |repetition| repetition.due);
        let queue = if self.queue.len == 0 { Timestamp::MAX } else { self.queue.next_send };
        repetition.min(queue).min(self.next_flush)
    }

    /// Returns when the next early push or step of a flush is due. `is_urgent` is set if any key needs an early push.
    pub(super) fn next_step(&self, is_urgent: bool) -> Timestamp {
        self.flush_from().min(if is_urgent { self.urgent_from() } else { Timestamp::MAX })
    }

    /// Returns whether an early push may be sent now.
    fn may_push_urgent(&self, now: Timestamp) -> bool {
        now >= self.urgent_from() && !self.flush.is_some_and(|flush| flush.was_overtaken && flush.late_from <= now)
    }

    /// Returns the frames to send again now. If too many datagrams were sent recently, drops these frames instead.
    pub(super) fn repeat(&mut self, now: Timestamp) -> Vec<Bytes> {
        let mut repeated = Vec::new();
        while self.repetitions.front().is_some_and(|next| next.due <= now) {
            let Some(Repetition { frames, sent, .. }) = self.repetitions.pop_front() else { break };
            // Resends may use only half of `BURST_ROUNDS`. The other half is reserved for new updates.
            if self.paced_until <= now.saturating_add(self.round() * (Self::BURST_ROUNDS / 2)) {
                self.pace(frames.len(), now);
                repeated.extend_from_slice(&frames);
                self.repeat_later(frames, sent + 1, now);
            }
        }
        repeated
    }

    pub(super) fn repeat_later(&mut self, frames: Vec<Bytes>, sent: u32, now: Timestamp) {
        if !frames.is_empty() && sent <= Self::REPETITIONS && self.repetitions.len() < Self::MAX_WAITING {
            self.repetitions.push_back(Repetition { due: now.saturating_add(Self::REPEAT_AFTER), frames, sent });
        }
    }

    /// Starts a flush of all unpublished permits, and returns `true`, if one is due. [`Publisher::flush_step`] carries
    /// it out.
    pub(super) fn begin_flush(&mut self, now: Timestamp) -> bool {
        if now < self.next_flush {
            return false;
        }
        self.next_flush = now.saturating_add(self.flush_interval);
        self.ensure_flush(now);
        true
    }

    /// Starts a flush. If one is still in progress, lets it continue: restarting would not make it faster.
    pub(super) fn ensure_flush(&mut self, now: Timestamp) {
        let late_from = now.saturating_add(Self::MAX_FLUSH_DELAY);
        self.flush = self.flush.or(Some(Flush { position: 0, late_from, was_overtaken: false }));
    }

    /// Returns the position in the table at which the flush continues, if one is in progress.
    pub(super) fn flush_position(&self) -> Option<usize> {
        self.flush.map(|flush| flush.position)
    }

    /// Records a step of the flush. `next` is the position of the next step, if there is one.
    pub(super) fn advance_flush(&mut self, next: Option<usize>) {
        self.flush = self.flush.zip(next).map(|(flush, position)| Flush { position, was_overtaken: false, ..flush });
    }

    /// Returns whether the flush is still in progress although the next one is due.
    pub(super) fn is_flush_overdue(&self, now: Timestamp) -> bool {
        self.flush.is_some_and(|flush| {
            now.saturating_since(flush.late_from) > self.flush_interval.saturating_add(self.round())
        })
    }

    /// Returns whether the pushes have used up most of their credit, at a pace that the budget sets.
    pub(super) fn is_slowed_by_budget(&self, now: Timestamp) -> bool {
        self.frame_cost() > self.gap && self.paced_until.saturating_since(now) > self.round() * (Self::BURST_ROUNDS / 2)
    }

    /// Returns when a flush in progress may send a round without using the credit of early pushes.
    pub(super) fn spare_from(&self) -> Timestamp {
        // One round ahead, so that a late timer wastes none of the budget.
        self.flush.map_or(Timestamp::MAX, |_| self.paced_until.saturating_sub(self.round()))
    }

    /// Returns how many deltas the pace allows now: those of one round, or more after a quiet period.
    pub(super) fn room(&self, now: Timestamp) -> usize {
        let credit = (self.round() * Self::BURST_ROUNDS).saturating_sub(self.paced_until.saturating_since(now));
        self.filled(0).max(self.capacity(self.frames_in(credit))).min(Publisher::FLUSH_STEP)
    }

    /// Returns how many deltas fit into the frames that this many deltas need, or into those of one round.
    pub(super) fn filled(&self, deltas: usize) -> usize {
        // The first frame of each push costs a whole gap, so small rounds would waste the budget of a small cluster.
        let least = self.frames_in(self.gap.saturating_mul(4)).max(1 + usize::from(self.is_mixed));
        self.capacity((deltas + Self::SPARE_DELTAS).div_ceil(self.per_frame).max(least))
    }

    fn capacity(&self, frames: usize) -> usize {
        (frames * self.per_frame).saturating_sub(Self::SPARE_DELTAS)
    }

    fn frames_in(&self, time: Duration) -> usize {
        (time.as_nanos() / self.frame_cost().as_nanos().max(1)).min(Publisher::FLUSH_STEP as u128) as usize
    }

    /// Returns the time of the budget that one frame to all peers takes.
    fn frame_cost(&self) -> Duration {
        Duration::from_secs(1) / self.budget * self.peers
    }

    /// Returns the time of the budget that one push of this many frames takes.
    pub(super) fn cost(&self, frames: usize) -> Duration {
        let frames_beside_first = u32::try_from(frames).unwrap_or(u32::MAX).checked_sub(1);
        frames_beside_first
            .map_or(Duration::ZERO, |more| self.round().saturating_add(self.frame_cost().saturating_mul(more)))
    }

    /// Returns when the next flush step may run. The flush yields to early pushes until [`Flush::late_from`], and then
    /// alternates with them.
    fn flush_from(&self) -> Timestamp {
        match self.flush {
            Some(flush) if flush.was_overtaken => self.paced_until.min(self.urgent_from().max(flush.late_from)),
            Some(_) => self.paced_until,
            None => Timestamp::MAX,
        }
    }

    /// Returns when pacing allows the next push.
    pub(super) fn urgent_from(&self) -> Timestamp {
        self.paced_until.saturating_sub(self.credit())
    }

    /// Returns by how much a sender may be ahead of its pace after a quiet period.
    pub(super) fn credit(&self) -> Duration {
        self.round() * (Self::BURST_ROUNDS - 1)
    }

    /// Returns the steady-state interval between pushes, assuming one datagram per peer. This is `push_gap`, stretched
    /// in large clusters to stay within the datagram budget.
    fn round(&self) -> Duration {
        self.gap.max(self.frame_cost())
    }

    fn pace(&mut self, frames: usize, now: Timestamp) {
        if frames != 0 {
            self.paced_until = self.paced_until.max(now).saturating_add(self.cost(frames));
        }
    }
}

impl Publisher<'_> {
    /// Deltas are grouped by age in steps of 16 ms. This is the base-2 logarithm of the step.
    const AGE_GROUP_BITS: u32 = 4;
    /// Number of keys per early push, and per step of a flush. A step takes half a millisecond, and sends a few tens of
    /// datagrams to each peer. Many more would overflow the peers' socket buffers.
    pub(in super::super) const FLUSH_STEP: usize = 1024;
    /// A node publishes pending permits before it answers a join request, so that the answer is up to date. It stops
    /// after about this many keys, which takes a few milliseconds.
    const JOIN_FLUSH_KEYS: usize = 1 << 14;
    /// Number of deltas that usually fit into one datagram.
    const MAX_QUEUED: usize = 40;

    /// Sends an early update about urgent keys, if there are any and pacing allows it.
    pub(in super::super) fn push_urgent(&mut self, now: Timestamp) {
        if self.core.phase == Phase::Left {
            return;
        }
        if self.state.is_rationing(self.core) {
            return self.ration(now);
        }
        if !self.core.replica.table.is_urgent() || !self.state.push.may_push_urgent(now) {
            return;
        }
        if let Some(flush) = &mut self.state.push.flush {
            flush.was_overtaken = true;
        }
        let mut unpublished = Vec::new();
        let from = self.state.push.urgent_position;
        self.state.push.urgent_position =
            self.core.replica.table.drain_urgent_from(from, Self::FLUSH_STEP, now, &mut unpublished);
        let frames = self.publish(unpublished, now);
        self.core.stats.pushes += u64::from(!frames.is_empty());
        self.state.push.repeat_later(frames, 1, now);
    }

    /// Adds a key's permits to the log now, and sends them within one round. Returns their delta.
    pub(in super::super) fn publish_soon(&mut self, unpublished: &Unpublished, now: Timestamp) -> Option<Delta> {
        self.core.stats.published += if unpublished.is_refund { 0 } else { unpublished.permits };
        let queue = &mut self.state.push.queue;
        let mut last = None;
        queue.next_send = queue.next_send.max(now);
        queue.writer.separate_age(unpublished.age, self.core.replica.age_tolerance());
        self.core.replica.publish(unpublished, now, |delta| {
            queue.writer.push_with_quota(&delta, unpublished.quota, unpublished.age);
            queue.len += 1;
            last = Some(delta);
        });
        if queue.len >= Self::MAX_QUEUED {
            self.send_queued(now);
        }
        last
    }

    pub(super) fn send_queued_if_due(&mut self, now: Timestamp) {
        if self.state.push.queue.next_send <= now {
            self.send_queued(now);
        }
    }

    /// Sends the deltas of [`publish_soon`](Self::publish_soon).
    pub(in super::super) fn send_queued(&mut self, now: Timestamp) {
        if self.state.push.queue.len == 0 {
            return;
        }
        let next = Queue { next_send: now.saturating_add(self.state.push.round()), ..Queue::default() };
        let writer = std::mem::replace(&mut self.state.push.queue, next).writer;
        let frames = self.send_deltas(writer);
        self.state.push.repeat_later(frames, 1, now);
    }

    /// Continues the flush in progress, if there is one and the pace allows it.
    pub(super) fn flush_step(&mut self, now: Timestamp) {
        if self.state.is_rationing(self.core) {
            self.ration(now);
        } else if let Some(position) = self.state.push.flush_position().filter(|_| self.state.push.flush_from() <= now)
        {
            let next = self.flush(position, Self::FLUSH_STEP, Vec::new(), now);
            self.state.push.advance_flush(next);
        }
    }

    /// Publishes all pending permits to all peers, without pacing.
    pub(in super::super) fn flush_now(&mut self, now: Timestamp) {
        let mut unpublished = self.take_urgent(usize::MAX, now);
        self.core.replica.table.drain_dirty_from(0, usize::MAX, now, &mut unpublished);
        self.publish(unpublished, now);
    }

    /// Sends the pending permits that a newcomer should get, without pacing.
    pub(in super::super) fn flush_for_join(&mut self, now: Timestamp) {
        let urgent = self.take_urgent(Self::JOIN_FLUSH_KEYS, now);
        self.flush(0, Self::JOIN_FLUSH_KEYS, urgent, now);
    }

    /// Sends the queued deltas, and takes the permits of about `keys` urgent keys.
    fn take_urgent(&mut self, keys: usize, now: Timestamp) -> Vec<Unpublished> {
        self.send_queued(now);
        let mut urgent = Vec::new();
        self.core.replica.table.drain_urgent_from(0, keys, now, &mut urgent);
        urgent
    }

    /// Tops up the batch `unpublished` with pending permits from the table, and publishes it. `keys` is the target
    /// batch size. Returns the table position to pass as `from` next time, or `None` at the end of the table.
    pub(in super::super) fn flush(
        &mut self,
        from: usize,
        keys: usize,
        mut unpublished: Vec<Unpublished>,
        now: Timestamp,
    ) -> Option<usize> {
        let next = self.core.replica.table.drain_dirty_from(from, keys, now, &mut unpublished);
        // Under pressure, the quiet keys would use up the budget, and hold up the next pushes for up to a second.
        unpublished.retain(|unpublished| !self.report_taken(unpublished, now));
        self.publish(unpublished, now);
        next
    }

    /// Publishes admissions and refunds to all peers. Returns the frames, so that the caller can send them again.
    pub(super) fn publish(&mut self, unpublished: Vec<Unpublished>, now: Timestamp) -> Vec<Bytes> {
        self.core.stats.published += unpublished.iter().filter(|of| !of.is_refund).map(|of| of.permits).sum::<u64>();
        self.note_updates(unpublished.len(), now);
        self.broadcast(unpublished, now)
    }

    /// Like [`Publisher::publish`], for permits that the statistics have counted already.
    pub(super) fn broadcast(&mut self, mut unpublished: Vec<Unpublished>, now: Timestamp) -> Vec<Bytes> {
        // Peers expect the versions in order.
        if !unpublished.is_empty() {
            self.send_queued(now);
        }
        // Sort by age, because all deltas in a frame share one age field. Then sort by scope, because adjacent deltas
        // can share one scope id.
        // Keys with quotas of their own come last, because they need frames of their own.
        let is_rationing = self.state.is_rationing(self.core);
        let is_one_frame = is_rationing && unpublished.len() <= self.state.push.per_frame;
        unpublished.sort_by_key(|of| {
            let age = if is_one_frame { 0 } else { of.age.as_millis() >> Self::AGE_GROUP_BITS };
            (of.quota.is_some(), age, of.scope, of.is_refund, of.quota.map(|own| own.plan))
        });
        let mut writer = DeltaWriter::default();
        for of in &unpublished {
            // The permits from before a stall must not look new, or a refund that waits for them on a peer is lost.
            if !is_rationing {
                writer.separate_age(of.age, self.core.replica.age_tolerance());
            }
            let mut key = None;
            self.core.replica.publish(of, now, |delta| {
                writer.push_with_quota(&delta, of.quota, of.age);
                key = Some(delta.key());
            });
            key.into_iter().for_each(|key| self.note_published(key, of.permits, now));
        }
        if let Some((first, last)) = unpublished.first().zip(unpublished.last()) {
            self.state.push.per_frame = writer.per_frame().max(2 * Push::SPARE_DELTAS);
            self.state.push.is_mixed = first.quota.is_some() != last.quota.is_some();
        }
        let frames = self.send_deltas(writer);
        self.state.push.pace(frames.len(), now);
        frames
    }

    fn send_deltas(&mut self, writer: DeltaWriter) -> Vec<Bytes> {
        let frames: Vec<Bytes> =
            writer.into_frames().iter().filter_map(|(tag, body)| self.core.seal.datagram(*tag, body)).collect();
        self.core.send_to_peers(&frames);
        frames
    }
}
