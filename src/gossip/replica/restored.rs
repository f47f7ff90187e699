//! Levels that come from snapshots: when a peer's levels replace them, and when its cells are added to them.
//!
//! `gossip::origin` has the rules.

use std::{mem, time::Duration};

use crate::{
    bucket::{Missing, Timestamp},
    crdt::{ScopedDigest, Version},
    table::Charge,
};

use super::{
    super::{EngineConfig, Origin, SnapshotState},
    PeerLog, Replica, Stats,
};

#[derive(Debug)]
pub(super) struct Restored {
    pub(super) state: SnapshotState,
    /// A timestamp, and the wall clock's time then, in milliseconds since the Unix epoch.
    wall_clock: (Timestamp, u64),
    /// Until then, the log keeps whole counts of refunds, to subtract them from the snapshots of nodes that start later.
    keeps_refunds_until: Timestamp,
    /// The hashes of the keys whose levels the running transfer has replaced.
    replaced: Vec<u64>,
    /// The number of keys that an honest transfer has at most, if all members have the same limits.
    max_replaced: usize,
}

impl Restored {
    pub(super) fn new(config: &EngineConfig, now: Timestamp) -> Self {
        config.snapshot_state.set_history_from(config.started);
        Self {
            state: config.snapshot_state.clone(),
            wall_clock: (now, config.started),
            keeps_refunds_until: if config.expects_snapshots { now.saturating_add(config.key_ttl) } else { now },
            replaced: Vec::new(),
            max_replaced: config.limits.max_keys.saturating_add(config.limits.max_cells).saturating_mul(2),
        }
    }

    fn wall_millis(&self, now: Timestamp) -> u64 {
        self.wall_clock.1.saturating_add(now.saturating_since(self.wall_clock.0).as_millis() as u64)
    }

    pub(super) fn note_refund(&self, now: Timestamp) {
        self.state.change_origin(|origin| origin.refunded_at = origin.refunded_at.max(self.wall_millis(now)));
    }

    pub(super) fn keeps_refunds(&self, now: Timestamp) -> bool {
        now < self.keeps_refunds_until
    }

    pub(super) fn note_replaced(&mut self, hash: u64) {
        if self.replaced.len() < self.max_replaced {
            self.replaced.push(hash);
        }
    }
}

impl Replica {
    /// Returns the snapshots that this node's levels include.
    pub(in super::super) fn origin(&self) -> Origin {
        self.restored.state.origin()
    }

    pub(in super::super) fn set_history_from(&mut self, millis: u64) {
        self.history_from = Some(millis);
        self.restored.state.set_history_from(millis);
    }

    /// Returns whether this node's history began within `key_ttl`. An older history then takes all its cells for new.
    pub(in super::super) fn has_young_history(&self, now: Timestamp) -> bool {
        let age = |history| Duration::from_millis(self.restored.wall_millis(now).saturating_sub(history));
        self.history_from.is_some_and(|history| age(history) < self.key_ttl)
    }

    /// Records that the log may lack refunds, if it has dropped or restarted cells.
    pub(super) fn note_forgotten_refunds(&self, now: Timestamp) {
        if !self.restored.keeps_refunds(now) || self.log.all_dropped().next().is_some() {
            self.restored.state.change_origin(|origin| origin.forgotten_refund_at = origin.refunded_at);
        }
    }

    /// Returns whether the peer's levels must replace those of this node. `peer_started` is the start of the peer's run.
    pub(in super::super) fn is_outdated_by(&self, peer: &PeerLog, peer_started: u64) -> bool {
        let (own, is_joining) = (self.origin(), self.history_from.is_none());
        // The permits of dropped cells exist only in this node's levels.
        if !is_joining && self.log.dropped_version(self.log.own()) != Version::NONE {
            return false;
        }
        // A node of the release 6bbf910 reports no history.
        let Some(summary) = &peer.summary else { return !own.snapshots().is_empty() && peer_started <= own.newest() };
        if summary.digest_check != self.table.scopes().digest_check() {
            return false;
        }
        match summary.history_from {
            Some(theirs) => {
                let age = Duration::from_millis(self.restored.wall_clock.1.saturating_sub(theirs));
                self.history_from.is_none_or(|history| theirs < history)
                    && own.is_outdated_by(&summary.origin, theirs, age >= self.key_ttl)
            }
            None => is_joining && own.lacks_refunds_of(&summary.origin),
        }
    }

    /// Prepares an exchange in which both nodes merge their levels. Call this before records arrive.
    pub(in super::super) fn prepare_merge(&mut self, peer: &PeerLog, now: Timestamp) {
        let (Some(summary), own) = (&peer.summary, self.origin()) else { return };
        let follows_snapshot = summary.history_from.filter(|history| {
            self.history_from.is_none_or(|own| *history < own)
                && !summary.origin.includes(&own)
                && own.precedes(&summary.origin, *history)
        });
        let age_of = |history| Duration::from_millis(self.restored.wall_millis(now).saturating_sub(history));
        if let Some(age) = follows_snapshot.map(age_of).or_else(|| self.time_apart(peer, now)) {
            // All cells of the peer's history are new, so the additive law applies to them.
            for run in peer.held.keys() {
                if self.log.in_sync(*run).is_none() {
                    self.log.note_in_sync(*run, Version::NONE, now.saturating_sub(age));
                }
            }
        }
        self.restored.state.change_origin(|origin| origin.merge_refunds(&summary.origin));
    }

    /// Returns for how long the peer has been counting without this node, if it started while it could reach no member
    /// of this node's history. Returns `None` if this node's levels may include some of the peer's permits.
    fn time_apart(&self, peer: &PeerLog, now: Timestamp) -> Option<Duration> {
        let (theirs, own) = peer.summary?.history_from.zip(self.history_from)?;
        let age = Duration::from_millis(self.restored.wall_millis(now).saturating_sub(theirs));
        // After `key_ttl`, this node may have merged runs of that history, and forgotten them.
        (own < theirs && age < self.key_ttl && self.origin().snapshots().is_empty()).then_some(age)
    }

    /// Returns whether the peer's levels may reflect cells that the peer does not have, through a snapshot.
    pub(super) fn may_overlap(&self, peer: &PeerLog) -> bool {
        let (Some(summary), Some(history), own) = (&peer.summary, self.history_from, self.origin()) else {
            return false;
        };
        summary.history_from.is_none_or(|theirs| history < theirs)
            && !own.includes(&summary.origin)
            && !summary.origin.precedes(&own, history)
    }

    /// Records that all levels of the peer were merged. Returns whether they include further snapshots.
    pub(in super::super) fn inherit_origin(&mut self, peer: &PeerLog) -> bool {
        let Some(summary) = &peer.summary else { return false };
        if let Some((own, theirs)) = self.history_from.zip(summary.history_from) {
            self.set_history_from(own.min(theirs));
        }
        let gains = !self.origin().includes(&summary.origin);
        self.restored.state.change_origin(|origin| origin.merge(&summary.origin));
        gains
    }

    /// Completes a transfer whose levels have replaced those of this node.
    pub(in super::super) fn finish_replacing(&mut self, peer: &PeerLog, now: Timestamp, stats: &mut Stats) {
        let mut replaced = mem::take(&mut self.restored.replaced);
        // A node of the release 6bbf910 does not send all levels.
        if peer.notes.sends_all_levels && replaced.len() < self.restored.max_replaced {
            replaced.sort_unstable();
            let (table, salt) = (self.table.clone(), self.table.salt());
            for key in (0..).map_while(|home| table.keys_of(home)).flatten() {
                if replaced.binary_search(&salt.hash(key.digest)).is_err() {
                    self.clear_restored(key, peer, now, stats);
                }
            }
        }
        self.restored.state.change_origin(|origin| {
            let former = mem::take(origin);
            origin.merge_refunds(&former);
        });
        tracing::warn!(
            "the cluster has refunds from after the snapshot; using its counts, and dropping any admissions that only the \
             snapshot had"
        );
    }

    /// Frees the memory of a transfer that was meant to replace this node's levels.
    pub(in super::super) fn end_replacing(&mut self) {
        self.restored.replaced = Vec::new();
    }

    /// Lowers a level that the peer does not have to the permits that the peer has not received yet.
    fn clear_restored(&mut self, key: ScopedDigest, peer: &PeerLog, now: Timestamp, stats: &mut Stats) {
        let Some(spec) = self.table.scopes().find(key.scope) else { return };
        let (meter, _) = self.table.meter_of_bucket(&spec, key.digest);
        let [admitted, refunded] = [key, key.of_refunds()].map(|key| {
            let lacked = self.log.cells_of(key).filter(|cell| cell.version > peer.version_of(cell.run));
            lacked.map(|cell| cell.count.permits).fold(0, u64::saturating_add)
        });
        let (level, _) = Missing::default().adjusted(admitted, refunded);
        if level < self.table.missing(&meter, key.digest, now) {
            self.charge(&meter, key, Charge::replacing(level, now), now, stats);
        }
    }
}
