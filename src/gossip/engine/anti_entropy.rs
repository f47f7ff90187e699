//! Anti-entropy in the engine. A node opens at most one exchange at a time. It also takes part in the exchanges that
//! other members open.

use std::time::Duration;

use rand::RngExt;

use crate::{
    bucket::{Missing, Timestamp},
    crdt::{KeyRecord, NewPermits, ReplicaLog, ScopedDigest, Version},
    table::Charge,
};

use super::{
    super::{
        peer::Peer,
        state_exchange::{Exchange, Step},
        wire::{Covered, RecordBatch, SyncMessage, Tag},
    },
    Engine, Join, StreamCommand, StreamId, Subject,
    deltas::add,
    find_subject,
};

impl Engine {
    /// Maximum number of recently used keys whose bucket levels a node sends in an exchange, even if the peer already
    /// has all their cells.
    const HOT_KEYS: usize = 64;
    /// How long a joining node waits before it tries another exchange.
    const RETRY_DELAY: Duration = Duration::from_millis(100);
    /// Maximum random delay before the extra exchange that a new or returning member triggers.
    const RESYNC_DELAY: Duration = Duration::from_millis(200);

    /// Schedules an early exchange, because a member has (re)joined or this process was paused. A joining node syncs
    /// immediately. Other nodes add jitter, so that they do not all sync at once.
    pub(super) fn schedule_exchange(&mut self, now: Timestamp) {
        let within =
            if self.join == Join::Ready { Self::RESYNC_DELAY.mul_f64(self.rng.random()) } else { Duration::ZERO };
        self.deadlines.anti_entropy = self.deadlines.anti_entropy.min(now.saturating_add(within));
    }

    /// Checks whether the process was just paused. If so, aborts all exchanges as stale, and schedules a new one.
    pub(super) fn notice_pause(&mut self, now: Timestamp) {
        if self.pauses.note_input(now) {
            tracing::debug!("process was paused; scheduling an early sync");
            self.abort_exchanges(now, |_| true);
            self.schedule_exchange(now);
        }
    }

    pub(super) fn start_exchange(&mut self, now: Timestamp) {
        let jitter = self.rng.random_range(0.75..1.25);
        self.deadlines.anti_entropy = now.saturating_add(self.config.pace.anti_entropy_interval.mul_f64(jitter));
        if self.exchanges.values().any(|exchange| exchange.opened_here) {
            return;
        }
        // While joining, prefer established members, which know the cluster's state. Then prefer members that have
        // contacted this node directly, because the others may be down.
        let is_joining = self.join != Join::Ready;
        let rank = |peer: &Peer| (is_joining && peer.is_established, is_joining && peer.is_confirmed);
        let Some(best) = self.peers.values().map(rank).max() else { return };
        let addrs: Vec<_> = self.peers.values().filter(|peer| rank(peer) == best).map(|peer| peer.addr).collect();
        let addr = addrs[self.rng.random_range(0..addrs.len())];
        let id = self.add_exchange(true, now);
        if let Some(exchange) = self.exchanges.get_mut(&id) {
            exchange.asks_established = best.0;
        }
        self.commands.push_back(StreamCommand::Open(id, addr));
        self.send_sync(id, if is_joining { &SyncMessage::Join } else { &SyncMessage::Start });
    }

    pub(super) fn add_exchange(&mut self, opened_here: bool, now: Timestamp) -> StreamId {
        self.next_stream += 1;
        let id = StreamId(self.next_stream);
        self.exchanges.insert(id, Exchange::new(opened_here, now));
        id
    }

    pub(super) fn handle_sync(&mut self, now: Timestamp, id: StreamId, message: SyncMessage) {
        if message == SyncMessage::Join {
            // Publish pending permits first, so that the state sent to the newcomer includes them.
            self.flush_now(Self::JOIN_FLUSH_KEYS, now);
        }
        let Some(exchange) = self.exchanges.get_mut(&id) else { return };
        let mut hot = Vec::new();
        match message {
            SyncMessage::Join => exchange.mark_newcomer(self.membership.updates()),
            SyncMessage::Members(members) if exchange.opened_here && self.join != Join::Ready => {
                return self.learn_members(now, members);
            }
            SyncMessage::Versions(_) => {
                let since = now.saturating_sub(self.config.pace.anti_entropy_interval * 2);
                hot = self.log.hot_keys(since, Self::HOT_KEYS);
            }
            _ => {}
        }
        match exchange.handle(message, &self.log, hot, now) {
            Some(Step::Wait) => {}
            Some(Step::Send(answer)) => self.send_sync(id, &answer),
            Some(Step::SendRecords) => self.handle_stream_writable(now, id),
            Some(Step::Merge(batch, as_of)) => self.merge_records(now, id, &batch, as_of),
            Some(Step::Finish(covered)) => {
                // Skip non-members that have no cells in this node's log. Otherwise, the peer would bring back runs
                // that this node has already forgotten.
                let peers = &self.peers;
                let is_live = |log: &ReplicaLog, run| peers.contains_key(&run) || log.has_cells_of(run);
                for Covered { run, from, to, dropped } in covered {
                    if is_live(&self.log, run) {
                        self.log.fill(run, from, to, dropped);
                    }
                }
                for (run, version, at) in exchange.held_by_peer() {
                    if is_live(&self.log, run) {
                        self.log.note_in_sync(run, version, at);
                    }
                }
            }
            None => {
                self.stats.drops.malformed += 1;
                self.abort_exchange(now, id);
            }
        }
        self.end_if_over(now, id);
    }

    fn merge_records(&mut self, now: Timestamp, id: StreamId, batch: &RecordBatch, as_of: Timestamp) {
        for record in batch.records() {
            if record.cells.is_empty() && self.log.cells_of(record.key()).next().is_none() {
                // The key has consumed permits, but no cell records them. The log alone can no longer bring a newcomer
                // up to date, so from now on newcomers also get the state of the buckets.
                self.log.note_incomplete();
            }
            let subject = find_subject(&self.table, record.scope);
            let rule = subject.as_ref().map(|subject| (subject.spec.rule(), subject.is_refund));
            // Cells are running totals and ignore refills, so the peer also reports how far its bucket is from full.
            let missing = record.missing.filter(|_| {
                !subject.as_ref().is_some_and(|subject| self.knows_refund_that_peer_lacks(id, record, subject))
            });
            let mut charge = Charge { missing: missing.unwrap_or_default(), as_of, ..Charge::default() };
            let keeps_expired = self.keeps_expired_cells(record, now);
            for cell in &record.cells {
                if self.is_expired(cell.age_secs) && !keeps_expired {
                    self.log.note_dropped(cell.run, cell.count.epoch);
                    continue;
                }
                match self.log.apply_record(record, cell, now) {
                    // These are this node's own permits from before an engine panic. The buckets survived the panic, so
                    // do not charge them twice.
                    Some(_) if Some(cell.run) == self.former_run => {}
                    Some(new) => {
                        if let Some((rule, _)) = &rule {
                            add(&mut charge, &new, rule);
                        }
                        if new != NewPermits::default() {
                            self.note_lag(cell.run, new.gap, now);
                        }
                    }
                    None if cell.run == self.config.run => {}
                    None => self.stats.drops.cells_refused += 1,
                }
            }
            if let Some((rule, is_refund)) = rule {
                self.charge(&rule, is_refund, record.digest, charge, now);
            }
        }
    }

    /// Returns whether this node knows of a refund for this key that the peer lacks. If so, the peer's bucket has too
    /// few permits, and this node must not copy its state.
    fn knows_refund_that_peer_lacks(&self, id: StreamId, record: &KeyRecord, subject: &Subject) -> bool {
        if !self.table.knows_refunds() {
            return false;
        }
        let held = |run| self.exchanges.get(&id).map_or(Version::NONE, |exchange| exchange.peer_holds(run));
        let refunds = ScopedDigest { scope: record.scope.of_refunds(), digest: record.digest };
        self.table.has_unpublished_refund(subject.spec.index(), record.digest)
            || self.log.cells_of(refunds).any(|cell| cell.version > held(cell.run))
    }

    /// Returns whether to store a record's cells even though all of them have expired. They are kept until the bucket
    /// has refilled, so that newcomers still learn about the key. [`ReplicaLog::sweep`] uses the same rule.
    fn keeps_expired_cells(&self, record: &KeyRecord, now: Timestamp) -> bool {
        record.missing.is_some_and(|missing| missing != Missing::default())
            && record.cells.iter().all(|cell| self.is_expired(cell.age_secs))
            && !self.log.is_in_use(record.key(), now)
    }

    fn is_expired(&self, age_secs: u32) -> bool {
        Duration::from_secs(age_secs.into()) >= self.config.key_ttl
    }

    pub(super) fn send_sync(&mut self, id: StreamId, message: &SyncMessage) {
        let Some(exchange) = self.exchanges.get_mut(&id) else { return };
        // Never `None` here: an exchange always waits for the peer's answer before it sends a second frame.
        let Some(frame) = self.seal.stream_frame(&mut exchange.channel, Tag::Sync, &message.encode()) else { return };
        self.stats.frames_out += 1;
        self.stats.bytes_out += frame.len() as u64;
        self.commands.push_back(StreamCommand::Send(id, frame));
    }

    pub(super) fn end_if_over(&mut self, now: Timestamp, id: StreamId) {
        if self.exchanges.get(&id).is_some_and(Exchange::is_over) {
            self.end_exchange(now, id, Some(StreamCommand::Close(id)));
        }
    }

    pub(super) fn abort_exchange(&mut self, now: Timestamp, id: StreamId) {
        self.end_exchange(now, id, Some(StreamCommand::Cut(id)));
    }

    pub(super) fn abort_exchanges(&mut self, now: Timestamp, is_chosen: impl Fn(&Exchange) -> bool) {
        let chosen = self.exchanges.iter().filter(|(_, exchange)| is_chosen(exchange));
        let chosen: Vec<StreamId> = chosen.map(|(id, _)| *id).collect();
        for id in chosen {
            self.abort_exchange(now, id);
        }
    }

    /// Removes an exchange. `last` is the command that closes its stream, or `None` if the stream is already closed.
    pub(super) fn end_exchange(&mut self, now: Timestamp, id: StreamId, last: Option<StreamCommand>) {
        let Some(exchange) = self.exchanges.remove(&id) else { return };
        self.commands.extend(last);
        exchange.log_end(now);
        // The exchange may have left empty log entries for nodes that are no longer members.
        self.forget_dead_runs();
        let completed = exchange.is_over();
        if completed {
            self.stats.syncs += 1;
        } else {
            self.stats.syncs_failed += 1;
        }
        if !exchange.opened_here {
            return;
        }
        if completed && (exchange.asks_established || self.has_no_established_member(now)) {
            self.become_ready();
        } else if self.join != Join::Ready {
            self.deadlines.anti_entropy = now.saturating_add(Self::RETRY_DELAY);
        }
        if self.deadlines.left != Timestamp::MAX {
            self.deadlines.left = now;
        }
    }
}
