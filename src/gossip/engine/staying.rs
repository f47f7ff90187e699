//! Whether the cluster outlasts this node.

use super::Engine;

impl Engine {
    /// Returns whether a peer has sent no leave message. If all members leave, at least the last one finds no such peer.
    pub fn has_staying_peer(&self) -> bool {
        self.core.roster.peers.values().any(|peer| !peer.is_leaving)
    }
}
