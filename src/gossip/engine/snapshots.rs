//! Snapshots in exchanges: whether a node passes its restored levels on, or replaces them. `gossip::origin` has the
//! rules.

use crate::{bucket::Timestamp, crdt::RunId};

use super::{
    super::{Origin, peer::Peer, state_exchange::FetchReason},
    Engine, StreamId,
};

impl Engine {
    /// Compares the origins of both nodes, once the peer's versions have arrived.
    pub(super) fn compare_origins(&mut self, now: Timestamp, id: StreamId, sender: RunId) {
        let (is_joining, is_cluster_new) = (self.phase.is_joining(), self.is_cluster_new(now));
        let Some((exchange, peer)) = self.exchanges.open.get_mut(&id).zip(self.roster.peers.get_mut(&sender)) else {
            return;
        };
        let Some(log) = exchange.peer_log() else { return };
        let theirs = log.summary.map(|summary| summary.origin).unwrap_or_default();
        peer.origin = is_joining.then(|| Box::new(theirs));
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
        let is_peer_joining = log.summary.is_some_and(|summary| summary.history_from.is_none());
        if is_joining && is_peer_joining && !is_cluster_new && !theirs.includes(&self.replica.origin()) {
            exchange.withhold(false);
        }
    }

    /// Updates this node's origin and history, once the peer has sent everything.
    pub(super) fn settle_origin(&mut self, now: Timestamp, id: StreamId, sender: RunId) {
        let Some(log) = self.exchanges.open.get(&id).and_then(|exchange| exchange.peer_log()) else { return };
        let started = self.roster.peers.get(&sender).map_or(u64::MAX, |peer| peer.started);
        if log.replaces && (log.notes.sends_all_levels || log.summary.is_none()) {
            self.replica.finish_replacing(log, now, &mut self.stats);
        }
        // The other members may lack the new snapshots too.
        if log.notes.sends_all_levels && !self.replica.is_outdated_by(log, started) && self.replica.inherit_origin(log)
        {
            self.schedule_exchange(now);
        }
    }

    /// Returns whether a joining node has to fetch the levels of a peer, because they may include further snapshots.
    pub(super) fn may_have_snapshots(&self, peer: &Peer) -> bool {
        let compared = || self.roster.peers.values().filter(|peer| peer.origin.is_some()).count();
        match &peer.origin {
            Some(theirs) => !self.replica.origin().includes(theirs),
            None => self.config.expects_snapshots && compared() < Origin::MAX_SNAPSHOTS,
        }
    }
}
