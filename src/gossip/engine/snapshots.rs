//! Snapshots in the engine: what a save reads, and what restored nodes do when they meet.

use std::sync::Arc;

use crate::{
    bucket::Timestamp,
    crdt::{RunId, ScopedDigest},
    table::Table,
};

use super::{
    super::{
        EngineConfig, LogEntry, Origin, Restoration,
        peer::{Peer, Restored},
        state_exchange::FetchReason,
    },
    Engine, Phase, StreamId,
};

impl Engine {
    /// Like [`Engine::new`], for a node that has restored snapshots. The restoration must have the same run.
    pub fn restored(config: EngineConfig, restoration: Restoration, now: Timestamp) -> Self {
        let ([merges, keys], Restoration { replica, .. }) = (restoration.partial_merges(), restoration);
        let mut engine = Self::new(config, Arc::clone(&replica.table), now);
        engine.replica.continue_from(replica);
        engine.replica.set_horizon(now, now);
        (engine.stats.partial_merges, engine.stats.partially_merged_keys) = (merges, keys);
        engine
    }

    /// Returns the table.
    pub fn table(&self) -> &Arc<Table> {
        &self.replica.table
    }

    /// Returns whether the node's updates need so much of its budget that they must keep to their pace.
    pub fn is_under_pressure(&self) -> bool {
        self.load.is_under_pressure
    }

    /// Publishes one step of the pending permits, so that a snapshot has them. Returns the position of the next step;
    /// the first one is 0. Unlike the other inputs, this also works after the engine has left.
    pub fn publish_for_snapshot(&mut self, from: usize, now: Timestamp) -> Option<usize> {
        let next = self.flush(from, Self::FLUSH_STEP, Vec::new(), now);
        if self.phase == Phase::Left {
            self.datagrams.transmits.clear();
        }
        next
    }

    /// Returns the entries of the log that belong to no key. From the first call on, the cluster keeps ended runs.
    pub fn outline_to_save(&mut self, now: Timestamp) -> Vec<LogEntry> {
        self.replica.lineage.keeps_runs = true;
        self.replica.collect_own_refunds(now);
        self.replica.outline(now)
    }

    /// Returns one part of the keys that have entries, with duplicates, or `None` after the last part. Each has the id
    /// of its admissions or that of its refunds.
    pub fn keys_to_save(&self, part: usize) -> Option<Vec<ScopedDigest>> {
        self.replica.keys_to_save(part)
    }

    /// Returns the entries of a key, which has the id of its admissions.
    pub fn entries_to_save(&self, key: ScopedDigest) -> impl Iterator<Item = LogEntry> {
        self.replica.entries_of(key, self.phase == Phase::Left)
    }

    /// Compares this node with a peer whose versions have arrived.
    pub(super) fn compare_logs(&mut self, now: Timestamp, id: StreamId, sender: RunId) {
        let (is_joining, is_cluster_new) = (self.phase.is_joining(), self.is_cluster_new(now));
        let Some(exchange) = self.exchanges.open.get_mut(&id) else { return };
        let Some(log) = exchange.peer_log_mut() else { return };
        let may_be_alive = |run| self.roster.may_be_alive(run);
        self.replica.compare(log, may_be_alive, now);
        let restored = is_joining.then(|| {
            let ended = log.report.held().filter(|held| log.comparison.is_some() && !may_be_alive(held.run));
            let lacked = ended.filter(|held| self.replica.lacks_updates_of(held));
            let versions = lacked.map(|held| (held.run, held.version)).collect();
            let forgotten = log.comparison.and(log.report.summary()).and_then(|summary| summary.coverage?.forgotten);
            Box::new(Restored { origin: log.report.origin(), versions, forgotten })
        });
        let Some(peer) = self.roster.peers.get_mut(&sender) else { return };
        peer.restored = restored;
        if self.replica.is_outdated_by(log, peer.started) {
            let replaces = exchange.asks_for_levels();
            exchange.withhold(replaces);
            if !replaces && !is_joining && !self.exchanges.awaits_levels() {
                self.fetch_levels(sender, FetchReason::OutdatedSnapshot, now);
            }
            return;
        }
        self.replica.prepare_merge(log, now);
        // Both nodes may be about to join a running cluster that has outdated this node's snapshots.
        let is_peer_joining = log.report.summary().is_some_and(|summary| summary.history_from.is_none());
        if is_joining
            && is_peer_joining
            && !is_cluster_new
            && !log.report.origin().includes(&self.replica.lineage.origin())
        {
            exchange.withhold(false);
        }
    }

    /// Returns the ended runs whose cells a peer gets even if they follow a gap. A snapshot has such cells if they have
    /// arrived during the save, and no node may be able to close the gap. So each peer gets them once.
    pub(super) fn runs_with_stray_cells(&self, id: StreamId, to: RunId) -> Vec<RunId> {
        let is_compared =
            self.exchanges.open.get(&id).and_then(|of| of.peer_log()).is_some_and(|of| of.comparison.is_some());
        if !is_compared || self.roster.peers.get(&to).is_none_or(|peer| peer.has_synced) {
            return Vec::new();
        }
        let runs = self.replica.log().versions().map(|(run, _)| run);
        runs.filter(|run| *run != self.config.run && !self.roster.peers.contains_key(run)).collect()
    }

    /// Updates this node's origin and history, once the peer has sent everything.
    pub(super) fn settle_origin(&mut self, now: Timestamp, id: StreamId, sender: RunId) {
        let Some(log) = self.exchanges.open.get_mut(&id).and_then(|exchange| exchange.peer_log_mut()) else { return };
        let started = self.roster.peers.get(&sender).map_or(u64::MAX, |peer| peer.started);
        if log.replaces && (log.notes.sends_all_levels || log.report.summary().is_none()) {
            self.replica.finish_replacing(log, now, &mut self.stats);
        }
        let is_merged = log.notes.sends_all_levels && !self.replica.is_outdated_by(log, started);
        // The other members may lack what has arrived too.
        if (is_merged && self.replica.inherit_origin(log)) || log.is_load() {
            self.schedule_exchange(now);
        }
    }

    /// Returns whether a joining node has to fetch the levels of a peer, because they may include further snapshots.
    pub(super) fn may_have_snapshots(&self, peer: &Peer) -> bool {
        let compared = || self.roster.peers.values().filter(|peer| peer.restored.is_some()).count();
        let Some(theirs) = &peer.restored else {
            return self.config.expects_snapshots && compared() < Origin::MAX_SNAPSHOTS;
        };
        let is_lacked = |(run, version): &(RunId, _)| self.replica.log().version_of(*run) < *version;
        let lacks_forgotten = theirs
            .forgotten
            .is_some_and(|of| ![of.first, of.last].into_iter().all(|at| self.replica.lineage.has_forgotten(at)));
        !self.replica.lineage.origin().includes(&theirs.origin)
            || lacks_forgotten
            || (!peer.has_synced && theirs.versions.iter().any(is_lacked))
    }

    /// Returns whether a member may have restored updates that this node lacks, and that its reports do not mention.
    pub(super) fn may_have_restored_more(&self, addr: std::net::SocketAddr, now: Timestamp) -> bool {
        self.replica.awaits_snapshots(now)
            && self.replica.lineage.has_young_history(now)
            && self.roster.peers.values().any(|peer| peer.addr == addr && !peer.has_synced)
    }
}
