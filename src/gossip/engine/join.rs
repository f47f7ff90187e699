//! Joining and leaving the cluster. To join, a node announces itself, fetches the state of the cluster, and becomes
//! ready.

use std::{net::SocketAddr, time::Duration};

use rand::seq::SliceRandom;

use crate::bucket::Timestamp;

use super::{
    super::wire::{Identity, MemberUpdate, Tag},
    Engine, Event,
};

/// Progress of the node's join.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Join {
    /// The node has been waiting for the first result of discovery since the given time.
    Searching(Timestamp),
    /// The node has announced itself, and has been waiting for the state of the cluster since the given time.
    Announced(Timestamp),
    /// [`Event::Ready`] was emitted.
    Ready,
}

impl Engine {
    /// If its announcements go unanswered for this long, a node assumes that it is the first in the cluster.
    const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(2);
    /// How long a joining node waits for discovery, or for the cluster's state, before it becomes ready anyway.
    const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);
    /// Time between two announcements of a node that has not received an answer yet.
    pub(super) const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(500);
    /// A member counts as established if it started at least this many milliseconds before this node. That is long
    /// enough to have joined and fetched the cluster's state. The margin keeps nodes that start together from relying
    /// on each other's empty state.
    const ESTABLISHED_BY_MILLIS: u64 = 5_000;
    /// How long a newcomer waits for an established member to appear. If none appears, the newcomer assumes that the
    /// whole cluster is new.
    const ESTABLISHED_MEMBER_WAIT: Duration = Duration::from_millis(500);
    /// Maximum number of announcements in one round.
    const MAX_ANNOUNCEMENTS: usize = 32;
    /// Maximum number of addresses that are kept from one discovery round.
    const MAX_FOUND: usize = 1024;

    /// Handles a discovery result by announcing this node to addresses that are not members yet. A member is never
    /// removed just because discovery no longer lists it.
    pub fn handle_found(&mut self, now: Timestamp, addrs: &[SocketAddr]) {
        let own = self.membership.identity().addr;
        let found: Vec<_> = addrs.iter().copied().filter(|addr| *addr != own).take(Self::MAX_FOUND).collect();
        // An empty result probably means that discovery failed, so keep the previous addresses.
        if !addrs.is_empty() {
            self.stats.found = found.len() as u64;
        }
        if !found.is_empty() {
            self.found = found;
        }
        if matches!(self.join, Join::Searching(_)) {
            if self.found.is_empty() {
                self.become_ready();
            } else {
                self.join = Join::Announced(now);
            }
        }
        self.announce(now);
    }

    /// Returns the time at which this node stops waiting for other nodes and becomes ready.
    pub(super) fn ready_at(&self) -> Timestamp {
        match self.join {
            Join::Announced(at) if self.peers.is_empty() => at.saturating_add(Self::ANNOUNCE_TIMEOUT),
            Join::Searching(at) | Join::Announced(at) => at.saturating_add(Self::TRANSFER_TIMEOUT),
            Join::Ready => Timestamp::MAX,
        }
    }

    pub(super) fn check_ready(&mut self, now: Timestamp) {
        if self.ready_at() <= now {
            if self.peers.is_empty() {
                self.events.push_back(Event::NoPeersReachable(self.found.len()));
            }
            self.become_ready();
        }
    }

    /// Returns whether this node has waited long enough to conclude that the cluster has no established member. An
    /// established member would have answered within a few round trips.
    pub(super) fn has_no_established_member(&self, now: Timestamp) -> bool {
        let waited = |at| now.saturating_since(at) >= Self::ESTABLISHED_MEMBER_WAIT;
        let has_established = || self.peers.values().any(|peer| peer.is_established);
        match self.join {
            Join::Searching(at) | Join::Announced(at) => waited(at) && !has_established(),
            Join::Ready => true,
        }
    }

    pub(super) fn become_ready(&mut self) {
        if self.join != Join::Ready {
            self.join = Join::Ready;
            self.events.push_back(Event::Ready);
        }
    }

    /// Announces this node to discovered non-members and to members that are down. While this node is not connected,
    /// for example after it was declared down, it includes live members and repeats the announcements.
    pub(super) fn announce(&mut self, now: Timestamp) {
        let is_peer = |addr: &SocketAddr| self.peers.values().any(|peer| peer.addr == *addr);
        let known = self.found.iter().copied().chain(self.membership.down());
        let mut wanted: Vec<SocketAddr> = known.filter(|addr| !self.connected || !is_peer(addr)).collect();
        if !self.connected {
            wanted.extend(self.peers.values().map(|peer| peer.addr));
        }
        wanted.sort_unstable();
        wanted.dedup();
        // A few announcements are enough, because each member that receives one informs the others. If each node
        // announced itself to every address, a thousand replicas that start together would have to answer a million
        // announcements.
        let (chosen, _) = wanted.partial_shuffle(&mut self.rng, Self::MAX_ANNOUNCEMENTS);
        for addr in chosen {
            self.membership.announce(now, *addr);
        }
        self.after_membership(now);
        let again = !self.connected && !wanted.is_empty();
        self.deadlines.announce = if again { now.saturating_add(Self::ANNOUNCE_INTERVAL) } else { Timestamp::MAX };
    }

    /// Adds the members that a peer listed in its answer to this node's join request.
    pub(super) fn learn_members(&mut self, now: Timestamp, mut members: Vec<MemberUpdate>) {
        let mut room = Self::MAX_MEMBERS.saturating_sub(self.peers.len());
        members.retain(|member| {
            let keeps = room > 0 || self.membership.knows(member.id().addr);
            room = room.saturating_sub(1);
            keeps
        });
        self.membership.learn(now, members);
        self.after_membership(now);
    }

    /// Returns whether a member started well before this node, by wall clock. Clock skew can make an old member look
    /// new, which only delays the join briefly; see [`Engine::ESTABLISHED_MEMBER_WAIT`].
    pub(super) fn is_established(&self, id: &Identity) -> bool {
        id.started.saturating_add(Self::ESTABLISHED_BY_MILLIS) <= self.config.started
    }

    /// Maximum time that `leave` waits for a peer to receive all updates over a stream.
    const LEAVE_TIMEOUT: Duration = Duration::from_millis(500);

    /// Publishes all pending permits, then leaves the cluster. [`Event::Left`] reports when this is done.
    pub fn leave(&mut self, now: Timestamp) {
        if self.left || self.deadlines.left != Timestamp::MAX {
            return;
        }
        self.flush_now(usize::MAX, now);
        self.send_leave();
        self.deadlines.left = now;
        if !self.peers.is_empty() {
            // Datagrams may be lost, so also hand all updates to one peer over a stream; that peer spreads them. Start
            // a new exchange, because a running exchange may lack the latest updates.
            self.abort_exchanges(now, |exchange| exchange.opened_here);
            self.deadlines.left = now.saturating_add(Self::LEAVE_TIMEOUT);
            self.start_exchange(now);
        }
    }

    /// Sends the leave message, so that peers do not mistake the departure for a failure.
    fn send_leave(&mut self) {
        let frame = self.seal.datagram(Tag::Leave, &[]);
        self.send_to_peers(frame.as_slice());
    }

    /// Sends the last messages. Afterwards, the engine runs no timers and accepts no streams.
    pub(super) fn finish_leaving(&mut self, now: Timestamp) {
        // Publish the permits that were admitted during the last exchange.
        self.flush_now(usize::MAX, now);
        self.send_leave();
        self.membership.leave(now);
        // Each call of `gossip` informs a few random members that this node is leaving the cluster. In a small cluster,
        // two calls usually reach all members.
        for _ in 0..2 {
            self.membership.gossip(now);
        }
        self.drain_swim(now);
        self.left = true;
        self.events.push_back(Event::Left);
    }
}
