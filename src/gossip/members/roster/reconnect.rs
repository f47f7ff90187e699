//! Reconnection: announcements to members that are down, so that partitions heal and restarted seeds rejoin.
//!
//! foca can do this itself, but it also contacts members that have left on purpose. Their addresses soon belong to
//! other programs. After a few deploys, they would also take most of the attempts from the members that are missing.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use rand::{Rng, seq::SliceRandom};

use crate::{bucket::Timestamp, gossip::members::peer::Peer};

use super::Roster;

/// Former peers that disappeared without a leave message.
#[derive(Debug, Default)]
pub(crate) struct Lost {
    /// The time until which this node contacts each address. No current peer has one of these addresses.
    until: BTreeMap<SocketAddr, Timestamp>,
    /// When the next attempt is due; `None` while no member is down.
    pub(crate) next_attempt: Option<Timestamp>,
}

impl Lost {
    /// Time between two attempts.
    const INTERVAL: Duration = Duration::from_secs(1);
    /// Maximum number of addresses of each kind that one attempt contacts.
    const PER_ATTEMPT: usize = 3;
    /// Maximum number of addresses. Those that expire first are forgotten first.
    const MAX_ADDRESSES: usize = 4_096;
    /// How long a member is contacted that has never contacted this node. It probably left before it knew this node.
    const UNCONFIRMED_TTL: Duration = Duration::from_secs(60);

    pub(super) fn schedule(&mut self, now: Timestamp) {
        self.next_attempt.get_or_insert(now.saturating_add(Self::INTERVAL));
    }

    /// Records that a peer is down. Unless it has left on purpose, it is contacted for up to `ttl`.
    pub(super) fn note_down(&mut self, peer: &Peer, ttl: Duration, now: Timestamp) {
        self.schedule(now);
        if peer.is_leaving {
            return;
        }
        let ttl = if peer.is_confirmed { ttl } else { ttl.min(Self::UNCONFIRMED_TTL) };
        self.until.insert(peer.addr, now.saturating_add(ttl));
        if self.until.len() > Self::MAX_ADDRESSES
            && let Some((&first, _)) = self.until.iter().min_by_key(|(_, until)| **until)
        {
            self.until.remove(&first);
        }
    }

    pub(super) fn note_up(&mut self, addr: SocketAddr) {
        self.until.remove(&addr);
    }

    pub(crate) fn addrs(&self) -> impl Iterator<Item = SocketAddr> + '_ {
        self.until.keys().copied()
    }
}

impl Roster {
    /// Announces this node to a few members that are lost or have yet to answer, and to a few discovered addresses at
    /// which it has no peer. A seed that restarts may know no other node, and would otherwise limit locally until the
    /// next discovery round.
    pub(crate) fn reconnect(&mut self, rng: &mut impl Rng, now: Timestamp) {
        self.lost.until.retain(|_, until| now < *until);
        let returning: Vec<_> = self.returning().map(|(addr, _)| addr).collect();
        let continues = !self.lost.until.is_empty() || !returning.is_empty() || self.membership.down().next().is_some();
        self.lost.next_attempt = continues.then(|| now.saturating_add(Lost::INTERVAL));
        // Without a connection, `Engine::announce` contacts the same addresses more often.
        if !self.connected {
            return;
        }
        let lost: Vec<_> = self.lost.addrs().collect();
        let found: Vec<_> = self.found_non_peers().filter(|addr| !self.lost.until.contains_key(addr)).collect();
        for mut addrs in [lost, returning, found] {
            for addr in addrs.partial_shuffle(rng, Lost::PER_ATTEMPT).0 {
                self.membership.announce(now, *addr);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::gossip::tests::{Parts, addr, at};

    use super::*;

    #[test]
    fn full_list_forgets_the_member_that_was_lost_first() {
        let (_, mut peer) = Parts::new(1, &[2]).core.roster.peers.pop_first().unwrap();
        let mut lost = Lost::default();
        let most = Lost::MAX_ADDRESSES as u16;
        for number in 0..=most {
            peer.addr = addr(most - number);
            lost.note_down(&peer, Duration::from_secs(60), at(number.into()));
        }
        assert!(lost.addrs().eq((0..most).map(addr)));
    }
}
