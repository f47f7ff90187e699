//! Which of two members holds more of the counts. That decides who waits, who owns keys, and from whom a node fetches.
//!
//! A member's [`Holding`] decides. Its age counts only in a tie, and until it has stated one.

use crate::{
    crdt::ScopeId,
    gossip::{core::Core, members::Peer, phase::Phase, wire::Holding},
};

use super::CountsStatus;

impl Core {
    /// Returns whether this node may lack counts that a peer has, even if it no longer waits for them.
    pub(crate) fn is_better_informed(&self, peer: &Peer) -> bool {
        let own = self.counts.holding();
        // Age breaks a tie, so that no two nodes leave their keys to each other.
        let holds_more =
            peer.holding.filter(|theirs| *theirs != own).map_or(peer.is_established, |theirs| theirs > own);
        own != Holding::Complete && holds_more && !peer.has_synced()
    }

    /// Returns the better informed members that stay.
    pub(crate) fn better_informed_peers(&self) -> impl Iterator<Item = &Peer> {
        // The usual case visits no peer.
        let peers = (self.counts.status != CountsStatus::Complete).then(|| self.roster.peers.values());
        peers.into_iter().flatten().filter(|peer| !peer.is_leaving && self.is_better_informed(peer))
    }

    /// Returns whether a peer has stated that it has the counts which this node lacks.
    pub(crate) fn is_holder(&self, peer: &Peer) -> bool {
        peer.holding == Some(Holding::Complete) && self.is_better_informed(peer)
    }

    /// Returns whether a whole exchange with a peer would give this node the counts. An earlier exchange may not have,
    /// because the peer may have been waiting too.
    pub(crate) fn is_source(&self, peer: &Peer) -> bool {
        let lacks_counts = self.counts.status != CountsStatus::Complete && !self.counts.has_copied;
        lacks_counts && peer.holding == Some(Holding::Complete) && peer.shares_limits
    }

    /// Returns whether this node must sync with a peer before it can take its own counts for complete.
    pub(crate) fn awaits(&self, peer: &Peer) -> bool {
        self.is_source(peer) || (!self.counts.has_copied && self.is_better_informed(peer))
    }

    /// Returns whether an established peer has stated that it lacks the counts which this node has.
    pub(crate) fn is_less_informed(&self, peer: &Peer) -> bool {
        let lacks_counts = peer.holding.is_some_and(|theirs| theirs < Holding::Restored);
        peer.is_established && lacks_counts && self.counts.holding() >= Holding::Restored
    }

    /// Returns whether this node may decide on the ordinary requests of a scope.
    ///
    /// It leaves them to better informed peers, as long as one of these decides. If all are silent or lack the scope, a
    /// key would have no owner, and each node would admit its whole quota.
    pub(crate) fn may_own(&self, scope: ScopeId) -> bool {
        self.phase == Phase::Ready
            && self.better_informed_peers().all(|peer| peer.responsiveness.fails_to_decide(scope))
    }
}
