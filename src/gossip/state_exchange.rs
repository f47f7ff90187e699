//! Anti-entropy: one exchange with one peer over one stream. A joining node also uses an exchange, to fetch the member
//! list and the state of all keys.

use std::{collections::BTreeMap, time::Duration};

use smallvec::SmallVec;
use tracing::{Span, field};

use crate::{
    bucket::{Missing, Timestamp},
    crdt::{Diff, KeyRecord, ReplicaLog, RunId, ScopedDigest, Version},
    table::Table,
};

use super::{
    seal::Channel,
    wire::{Covered, HeldRun, MAX_MEMBERS_SENT, MAX_RUNS, MemberUpdate, RecordBatch, SyncMessage},
};

/// How long an exchange may go without progress.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a peer may take to identify itself after it opened a stream. A member identifies itself as soon as it is
/// connected.
pub(super) const FIRST_FRAME_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of bucket groups to read for one message to a newcomer. This takes less than a millisecond.
const GROUPS_PER_PIECE: usize = 1024;
/// Maximum duration of an exchange, even if it makes progress. Sending a million keys at 10 Mbit/s takes half this
/// time. When an exchange is aborted, the node keeps everything that has arrived.
pub(super) const MAX_DURATION: Duration = Duration::from_secs(120);

/// One end of an exchange.
pub(super) struct Exchange {
    pub(super) opened_here: bool,
    /// The span of all log events about this exchange.
    pub(super) span: Span,
    /// Whether this node is joining, and the peer has been running long enough to know the cluster's state.
    pub(super) asks_established: bool,
    pub(super) channel: Channel,
    /// The member at the other end. `None` until its first message has arrived.
    peer: Option<RunId>,
    began: Timestamp,
    /// When this node sent its `Versions`; `None` until then.
    versions_sent: Option<Timestamp>,
    /// When the peer's `Versions` arrived.
    versions_received: Timestamp,
    /// The cells that the peer lacks; `None` until the peer's `Versions` arrive.
    diff: Option<Diff>,
    /// Whether this node has sent everything that the peer lacks.
    sent_all: bool,
    /// The data that only newcomers get; `None` if the peer is not a newcomer.
    newcomer: Option<Newcomer>,
    received_all: bool,
    theirs: BTreeMap<RunId, HeldRun>,
    /// When the exchange last made progress.
    active: Timestamp,
}

/// The data that a newcomer gets in addition to cells.
struct Newcomer {
    /// The part of the member list that has not been sent yet.
    members: Vec<MemberUpdate>,
    /// The next bucket group to send; `None` once the whole table is sent.
    group: Option<usize>,
}

/// The engine's next action after a message from the peer.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Wait for the next message.
    Wait,
    /// Send this answer.
    Send(SyncMessage),
    /// Start sending the records that the peer does not have yet.
    SendRecords,
    /// Merge these records. The timestamp estimates when the peer read its buckets. It errs on the early side, so that
    /// no refill since then is overlooked.
    Merge(RecordBatch, Timestamp),
    /// Record which versions this node has received, and which versions the peer [holds](Exchange::held_by_peer).
    Finish(Vec<Covered>),
}

impl Exchange {
    pub(super) fn new(opened_here: bool, now: Timestamp) -> Self {
        Self {
            opened_here,
            span: tracing::debug_span!("sync", opened_here, peer = field::Empty),
            asks_established: false,
            channel: Channel::default(),
            peer: None,
            began: now,
            versions_sent: None,
            versions_received: now,
            diff: None,
            sent_all: false,
            newcomer: None,
            received_all: false,
            theirs: BTreeMap::new(),
            active: now,
        }
    }

    /// Records which member is at the other end.
    pub(super) fn prove(&mut self, peer: RunId) {
        // Record the field only once, because log subscribers append each recorded value.
        if self.peer.replace(peer).is_none() {
            self.span.record("peer", field::display(peer));
        }
    }

    /// Returns whether the other end is known to be a member. This node opens streams only to members.
    pub(super) fn is_proven(&self) -> bool {
        self.opened_here || self.peer.is_some()
    }

    pub(super) fn log_end(&self, now: Timestamp) {
        let (completed, took) = (self.is_over(), now.saturating_since(self.began));
        tracing::debug!(parent: &self.span, completed, ?took, "exchange ended");
    }

    /// Returns the time at which the exchange times out.
    pub(super) fn deadline(&self) -> Timestamp {
        let first = if self.is_proven() { MAX_DURATION } else { FIRST_FRAME_TIMEOUT };
        self.began.saturating_add(first).min(self.active.saturating_add(STALL_TIMEOUT))
    }

    /// Returns whether both sides have received everything that they lacked.
    pub(super) fn is_over(&self) -> bool {
        self.sent_all && self.received_all
    }

    /// Returns how far the peer has caught up with a node: it reported having all updates up to this version.
    pub(super) fn peer_holds(&self, run: RunId) -> Version {
        self.theirs.get(&run).map_or(Version::NONE, |held| held.version)
    }

    /// Returns how far the peer has caught up with each node, as (run id, last contiguous version, time last in sync).
    /// Leaves out nodes with which the peer was never in sync.
    pub(super) fn held_by_peer(&self) -> impl Iterator<Item = (RunId, Version, Timestamp)> + '_ {
        self.theirs.values().filter(|held| held.age_secs != u32::MAX).map(move |held| {
            let age = Duration::from_secs(held.age_secs.into());
            (held.run, held.version, self.versions_received.saturating_sub(age))
        })
    }

    /// Marks the peer as joining, so that it also gets the member list and any buckets that the log does not cover.
    pub(super) fn mark_newcomer(&mut self, members: Vec<MemberUpdate>) {
        self.newcomer = Some(Newcomer { members, group: Some(0) });
    }

    /// Handles a message from the peer. Returns `None` on a protocol violation. `hot` lists recently used keys, whose
    /// buckets are compared even if no updates are missing.
    pub(super) fn handle(
        &mut self,
        message: SyncMessage,
        log: &ReplicaLog,
        hot: Vec<ScopedDigest>,
        now: Timestamp,
    ) -> Option<Step> {
        self.active = now;
        let step = match (message, self.versions_sent) {
            (SyncMessage::Start | SyncMessage::Join, None) if !self.opened_here => self.send_versions(log, now),
            // This node has already joined, so it ignores the list of members.
            (SyncMessage::Members(_), _) if self.opened_here && !self.received_all => Step::Wait,
            (SyncMessage::Versions(theirs), sent) if self.diff.is_none() && self.opened_here == sent.is_none() => {
                self.theirs = theirs.into_iter().map(|held| (held.run, held)).collect();
                self.versions_received = now;
                self.diff =
                    Some(Diff::new(log, self.theirs.values().map(|held| (held.run, held.version)).collect(), hot));
                if sent.is_none() { self.send_versions(log, now) } else { Step::SendRecords }
            }
            (SyncMessage::Records(batch), Some(sent)) if !self.received_all => {
                let as_of = sent.saturating_add(batch.elapsed).min(now);
                Step::Merge(batch, as_of)
            }
            (SyncMessage::Done(covered), Some(_)) if !self.received_all => {
                self.received_all = true;
                Step::Finish(covered)
            }
            _ => return None,
        };
        Some(step)
    }

    /// Returns whether the peer is a newcomer that fetches the state of the cluster.
    pub(super) fn is_with_newcomer(&self) -> bool {
        self.newcomer.is_some()
    }

    /// Returns the next message for the peer, or `None` if there is nothing to send. Called when the previous message
    /// has been written.
    pub(super) fn next_piece(
        &mut self,
        log: &ReplicaLog,
        table: &Table,
        now: Timestamp,
        level: impl FnMut(ScopedDigest) -> Option<Missing>,
    ) -> Option<SyncMessage> {
        let diff = self.diff.as_mut().filter(|_| !self.sent_all)?;
        self.active = now;
        if let Some(newcomer) = self.newcomer.as_mut().filter(|newcomer| !newcomer.members.is_empty()) {
            let rest = newcomer.members.split_off(newcomer.members.len().min(MAX_MEMBERS_SENT));
            return Some(SyncMessage::Members(std::mem::replace(&mut newcomer.members, rest)));
        }
        let mut batch = RecordBatch::new(now.saturating_since(self.versions_received));
        diff.step(log, now, level, |record| batch.push(record));
        if !batch.records().is_empty() {
            return Some(SyncMessage::Records(batch));
        }
        if let Some(newcomer) = &mut self.newcomer
            && let Some(group) = newcomer.group.filter(|_| log.is_incomplete())
        {
            newcomer.group = add_buckets(&mut batch, log, table, group, now);
            return Some(SyncMessage::Records(batch));
        }
        self.sent_all = true;
        let covered = diff.covers().map(|(run, from, to)| Covered { run, from, to, dropped: log.dropped(run) });
        Some(SyncMessage::Done(covered.collect()))
    }

    fn send_versions(&mut self, log: &ReplicaLog, now: Timestamp) -> Step {
        self.versions_sent = Some(now);
        let held = log.versions().map(|(run, version)| {
            let age_secs = log.in_sync_since(run, now).as_nanos().div_ceil(1_000_000_000);
            HeldRun { run, version, age_secs: u32::try_from(age_secs).unwrap_or(u32::MAX) }
        });
        Step::Send(SyncMessage::Versions(held.take(MAX_RUNS).collect()))
    }
}

/// Adds the buckets that a newcomer cannot learn about from the log, except full ones. Returns the bucket group to pass
/// as `from` next time, or `None` at the end of the table.
fn add_buckets(batch: &mut RecordBatch, log: &ReplicaLog, table: &Table, from: usize, now: Timestamp) -> Option<usize> {
    for group in from..from + GROUPS_PER_PIECE {
        for (key, missing) in table.levels_of(group, now)? {
            let ScopedDigest { scope, digest } = key;
            let record = KeyRecord { scope, digest, missing: Some(missing), cells: SmallVec::new() };
            // If the batch fills up partway through a group, the next batch resends the whole group. Duplicates are
            // harmless.
            if log.cells_of(key).next().is_none() && !batch.push(record) {
                return Some(group);
            }
        }
    }
    Some(from + GROUPS_PER_PIECE)
}
