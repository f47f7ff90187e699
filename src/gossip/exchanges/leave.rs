//! The exchanges of a leaving node. It hands its last updates to one peer that stays, its *heir*, which spreads them.

use crate::{
    bucket::Timestamp,
    crdt::RunId,
    gossip::{peer::Peer, phase::Phase, state_exchange::Exchange},
};

use super::Exchanges;

impl Exchanges<'_> {
    /// Returns whether this node is leaving, and has not tried a peer yet that seems to stay.
    pub(super) fn may_inherit(&self, run: RunId, peer: &Peer) -> bool {
        matches!(self.core.phase, Phase::Leaving { .. }) && !peer.is_leaving && !self.state.heirs.contains(&run)
    }

    /// Ends the departure after an exchange that this node has opened, or tries the next peer.
    pub(super) fn continue_leaving(&mut self, ended: &Exchange, now: Timestamp) {
        // In a scale-down, the peer may have begun to leave at the same time.
        let summary = ended.peer_log().and_then(|peer| peer.report.summary());
        let is_delivered = ended.is_over() && !summary.is_some_and(|summary| summary.is_leaving);
        if !is_delivered && self.core.roster.peers.iter().any(|(run, peer)| self.may_inherit(*run, peer)) {
            self.state.due = now;
        } else if let Phase::Leaving { until, .. } = &mut self.core.phase {
            *until = now;
        }
    }
}
