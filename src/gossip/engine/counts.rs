//! The inputs and getters of the wait for the cluster's counts.

use std::net::SocketAddr;

use crate::{
    bucket::Timestamp,
    gossip::{CountsStatus, Port},
};

use super::{Engine, Phase};

impl Engine {
    /// Keeps the node from taking the cluster for new until the caller has reported that
    /// [discovery is conclusive](Self::handle_conclusive_discovery), and [the port](Self::handle_port) of each silent
    /// address.
    pub fn expect_discovery(&mut self) {
        self.core.counts.awaits_discovery = true;
        self.core.counts.ports.get_or_insert_default();
    }

    /// Reports that the last result of discovery can be trusted to list the running nodes.
    pub fn handle_conclusive_discovery(&mut self, now: Timestamp) {
        self.core.counts.awaits_discovery = false;
        self.core.review_counts(now);
    }

    /// Returns the addresses whose port the caller should try, each with its last result.
    pub fn ports_to_try(&self) -> Vec<(SocketAddr, Option<Port>)> {
        let Some(ports) = &self.core.counts.ports else { return Vec::new() };
        self.core
            .roster
            .unanswered(|_| true)
            .into_iter()
            .map(|addr| (addr, ports.get(&addr).map(|tried| tried.port)))
            .collect()
    }

    /// Reports the result of trying a port.
    pub fn handle_port(&mut self, now: Timestamp, addr: SocketAddr, port: Port) {
        // A node that has just started there answers now, and not only in the next round of discovery.
        if self.core.counts.note_port(addr, port, now) && self.core.phase != Phase::Left {
            self.core.roster.membership.announce(now, addr);
            self.core.drain_swim(now);
        }
        let ports = self.core.counts.ports.get_or_insert_default();
        ports.retain(|addr, _| self.core.roster.listing.contains(*addr));
        self.core.review_counts(now);
    }

    /// Ends the wait as soon as the node is ready.
    pub fn waive_counts(&mut self, now: Timestamp) {
        self.core.counts.waive();
        self.core.review_counts(now);
    }

    /// Returns whether the node has the counts of the cluster.
    pub fn counts_status(&self) -> CountsStatus {
        self.core.counts.status
    }
}
