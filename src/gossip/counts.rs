//! Whether a node has the counts of the cluster.
//!
//! It has them after a whole exchange with a peer that has them, or once it has no [`Doubt`] that the cluster is new.
//! The result changes nothing in the gossip. It only lets a deploy wait.

use std::{collections::BTreeMap, net::SocketAddr};

use crate::{bucket::Timestamp, crdt::RunId};

use super::{core::Core, lineage::Report, peer::Peer, phase::Phase};

/// Whether a node has the counts of the cluster; see [`Limiter::wait_for_counts`](crate::Limiter::wait_for_counts).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum CountsStatus {
    /// Other nodes may hold counts that this one lacks, so it must not replace them yet. A node never returns to this
    /// status. [`Health::problems`](crate::Health::problems) has the reason.
    #[default]
    Awaited,
    /// The node has received the counts from a peer, or no running node holds any. The snapshot of a stopped node may
    /// have further counts.
    Complete,
    /// The node has restored counts from a snapshot, and may lack later ones.
    Restored,
    /// The node may lack the counts, but [`waive_counts`](crate::Limiter::waive_counts) or the
    /// [`counts_timeout`](crate::Builder::counts_timeout) has ended the wait, or the nodes that held them have stopped.
    Waived,
}

/// The result of connecting to the TCP port of an address that answers no announcement.
///
/// A node with another secret never answers. Only its open port tells it from a node that has not started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// The connection was accepted.
    Open,
    /// The connection was refused.
    Closed,
    /// The host has not answered.
    Unreachable,
}

/// A sign that other nodes hold counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Doubt {
    /// An older member at this address has not sent its counts.
    Transfer(SocketAddr),
    /// Nodes run with another secret or cluster name.
    OtherSecret,
    /// A node may be running at this address, but is no member.
    Unanswered(SocketAddr),
    /// Discovery has no conclusive answer.
    Discovery,
}

impl Doubt {
    /// Returns whether other nodes are known to run. The wait then has no bound.
    pub(super) fn is_certain(self) -> bool {
        matches!(self, Self::Transfer(_) | Self::OtherSecret)
    }
}

/// What a node knows while it waits for the counts.
#[derive(Debug, Default)]
pub(super) struct CountsWait {
    pub(super) status: CountsStatus,
    /// The status that a ready node has despite a doubt.
    pub(super) fallback: CountsStatus,
    /// The node's start, or the last time at which a doubt was certain. The `counts_timeout` runs from then.
    pub(super) since: Timestamp,
    /// Whether an established member has shown that the cluster is not new.
    pub(super) has_met_holder: bool,
    pub(super) awaits_discovery: bool,
    /// The ports of listed addresses. `None` if the driver tries no ports.
    pub(super) ports: Option<BTreeMap<SocketAddr, Port>>,
}

impl Core {
    /// Returns whether this node is ready, but must not pass for a source of the counts.
    pub(super) fn lacks_counts(&self) -> bool {
        self.counts.status == CountsStatus::Awaited && !self.phase.is_joining()
    }

    /// Records that this node has all that a peer had at the time of its report.
    pub(super) fn note_counts_of(&mut self, run: RunId, report: &Report) {
        let peers = &self.roster.peers;
        let has_counts = !report.is_joining() && report.summary().is_none_or(|summary| !summary.lacks_counts);
        // Another newcomer may have taken the cluster for new.
        let is_best = |peer: &Peer| peer.is_established || !peers.values().any(|other| other.is_established);
        if has_counts && peers.get(&run).is_some_and(|peer| peer.shares_limits && is_best(peer)) {
            self.counts.status = CountsStatus::Complete;
        }
    }

    /// Returns the strongest sign that other nodes hold counts.
    pub(super) fn doubt(&self, now: Timestamp) -> Option<Doubt> {
        // A node waits only for older members, so no two wait for each other.
        let older = || self.roster.peers.values().filter(|peer| peer.started < self.config.started);
        if older().any(|peer| !peer.shares_limits) {
            return Some(Doubt::OtherSecret);
        }
        if let Some(holder) = older().find(|peer| peer.is_established || self.stats.syncs == 0) {
            return Some(Doubt::Transfer(holder.addr));
        }
        let is_port = |addr, is_chosen: fn(Port) -> bool| {
            self.counts.ports.as_ref().is_some_and(|ports| ports.get(&addr).copied().is_none_or(is_chosen))
        };
        let listening = self.roster.unanswered(|addr| is_port(addr, |port| port == Port::Open));
        let missing = self.roster.missing(now).into_iter().filter(|addr| is_port(*addr, |port| port != Port::Closed));
        let unanswered = missing.chain(listening).next().map(Doubt::Unanswered);
        let doubt = unanswered.or(self.counts.awaits_discovery.then_some(Doubt::Discovery))?;
        let drops = &self.stats.drops;
        // Another cluster may still contact a former owner of this node's address, which proves nothing on its own.
        let renamed = if unanswered.is_some() { drops.foreign_cluster } else { 0 };
        Some(if drops.unknown_secret + drops.unsealed + renamed == 0 { doubt } else { Doubt::OtherSecret })
    }

    /// Brings the status up to date.
    pub(super) fn review_counts(&mut self, now: Timestamp) {
        if self.counts.status == CountsStatus::Complete || self.phase != Phase::Ready {
            return;
        }
        let (doubt, wait) = (self.doubt(now), &mut self.counts);
        wait.has_met_holder |= self.roster.peers.values().any(|peer| peer.is_established);
        match doubt {
            Some(doubt) if doubt.is_certain() => wait.since = now,
            Some(_) if now.saturating_since(wait.since) < self.config.counts_timeout => {}
            None if !wait.has_met_holder => return wait.status = CountsStatus::Complete,
            // The time is up, or the holders have stopped without sending their counts.
            _ => wait.waive(),
        }
        wait.status = wait.fallback;
    }
}

impl CountsWait {
    pub(super) fn waive(&mut self) {
        if self.fallback == CountsStatus::Awaited {
            self.fallback = CountsStatus::Waived;
        }
    }
}
