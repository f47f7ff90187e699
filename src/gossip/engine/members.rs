//! Membership in the engine: SWIM messages, and the list of peers.

use std::{borrow::Cow, time::Duration};

use foca::OwnedNotification;

use crate::{bucket::Timestamp, crdt::RunId};

use super::{
    super::{
        Member, MemberState,
        peer::Peer,
        wire::{Identity, MAX_RUNS, MIN_UPDATE_LEN, Tag, read_swim_header, retain_updates},
    },
    Engine, Event, Transmit,
};

impl Engine {
    /// Maximum number of peers. It equals the number of runs that fit into one anti-entropy message.
    pub(super) const MAX_MEMBERS: usize = MAX_RUNS;
    /// Maximum number of members that this node knows only from the reports of peers. Such members may be fake.
    const MAX_REPORTED: usize = 256;
    /// Each member that has contacted this node directly raises the limit `MAX_REPORTED` by this much.
    const REPORTED_PER_CONFIRMED: usize = 4;
    /// How long deltas from a former member are still accepted. Datagrams may arrive out of order, so SWIM may remove a
    /// leaving member before its last deltas arrive.
    const DEPARTED_GRACE: Duration = Duration::from_secs(1);

    pub(super) fn handle_swim(&mut self, now: Timestamp, body: &[u8]) {
        // A message with an invalid header needs no rate limit, because foca drops it without answering.
        let sender = read_swim_header(body).map(|header| (header.src, header.message == foca::Message::Announce));
        if let Some((src, is_announcement)) = &sender {
            let is_peer = self.peers.get(&src.run).is_some_and(|peer| peer.addr == src.addr);
            // Announcements trigger long answers, so they are rate-limited even if they come from a member.
            if (!is_peer || *is_announcement) && !self.non_members.may_receive(src.addr, now) {
                self.stats.drops.unknown_senders += 1;
                return;
            }
            if !is_peer && !self.make_room_for_sender(src, now) {
                self.stats.drops.members += 1;
                return;
            }
        }
        let body = self.bounded_updates(body);
        if let Err(error) = self.membership.handle_data(now, &body) {
            self.stats.drops.swim += 1;
            tracing::trace!(%error, "SWIM message rejected");
        }
        self.after_membership(now);
        if let Some((src, _)) = sender {
            self.confirm(src.run);
        }
    }

    /// Marks a peer as having contacted this node directly. Returns `false` if there is no such peer.
    pub(super) fn confirm(&mut self, run: RunId) -> bool {
        let Some(peer) = self.peers.get_mut(&run) else { return false };
        if !peer.is_confirmed {
            peer.is_confirmed = true;
            peer.avoided.clear();
        }
        true
    }

    /// Makes room in the member list for a new sender, and returns whether that succeeded. If the list is full, evicts
    /// a member that has never contacted this node directly.
    fn make_room_for_sender(&mut self, src: &Identity, now: Timestamp) -> bool {
        if self.peers.len() < Self::MAX_MEMBERS || self.membership.knows(src.addr) {
            return true;
        }
        let Some(reported) = self.peers.iter().find(|(_, peer)| !peer.is_confirmed).map(|(run, _)| *run) else {
            return false;
        };
        self.membership.forget(reported, now);
        self.after_membership(now);
        true
    }

    /// Filters a SWIM message so that it cannot overfill the member list. Updates about known members are always kept.
    fn bounded_updates<'b>(&mut self, body: &'b [u8]) -> Cow<'b, [u8]> {
        let confirmed = self.peers.values().filter(|peer| peer.is_confirmed).count();
        let most = Self::MAX_REPORTED + confirmed * (Self::REPORTED_PER_CONFIRMED + 1);
        let mut room = most.min(Self::MAX_MEMBERS).saturating_sub(self.peers.len());
        if !self.membership.has_room_for_updates() {
            room = 0;
        }
        if room >= body.len() / MIN_UPDATE_LEN {
            return Cow::Borrowed(body);
        }
        let (membership, drops) = (&self.membership, &mut self.stats.drops);
        retain_updates(body, |update| {
            if membership.knows(update.id().addr) {
                return true;
            }
            if room == 0 {
                drops.members += 1;
                return false;
            }
            room -= 1;
            true
        })
    }

    /// Handles the notifications from foca, and sends the messages that foca has queued.
    pub(super) fn after_membership(&mut self, now: Timestamp) {
        let mut changed = false;
        for notification in self.membership.take_notifications() {
            match notification {
                OwnedNotification::MemberUp(id) => changed |= self.member_up(&id, now),
                OwnedNotification::MemberDown(id) => changed |= self.member_down(&id, now),
                // A peer has restarted at the same address. foca emits no `MemberUp` in this case, so replace the old
                // peer entry here.
                OwnedNotification::Rename(before, after)
                    if before.run != after.run && self.peers.contains_key(&before.run) =>
                {
                    changed |= self.member_down(&before, now);
                    changed |= self.member_up(&after, now);
                }
                OwnedNotification::Rejoin(_) => {
                    self.events.push_back(Event::Rejoined);
                    // foca drops messages to this node's old identity, so all members have to learn the new identity
                    // quickly.
                    self.connected = false;
                    self.deadlines.announce = now;
                }
                OwnedNotification::Active => self.connected = true,
                OwnedNotification::Idle => {
                    self.connected = false;
                    self.deadlines.announce = now.saturating_add(Self::ANNOUNCE_INTERVAL);
                }
                _ => {}
            }
        }
        if changed {
            self.peers_changed();
        }
        self.drain_swim(now);
    }

    pub(super) fn drain_swim(&mut self, now: Timestamp) {
        for (to, body) in self.membership.take_sends() {
            if !self.peers.values().any(|peer| peer.addr == to) && !self.non_members.may_send(now) {
                self.stats.drops.to_non_members += 1;
                continue;
            }
            if let Some(payload) = self.seal.datagram(Tag::Swim, &body) {
                self.transmit(Transmit { to, payload });
            }
        }
    }

    /// Adds a member to the peers. Returns whether it is a new peer.
    fn member_up(&mut self, id: &Identity, now: Timestamp) -> bool {
        // Ignore a duplicate run id, so that a new member cannot displace an existing one.
        if id.run == self.config.run || self.peers.contains_key(&id.run) {
            return false;
        }
        self.peers.insert(id.run, Peer::new(id.addr, self.is_established(id)));
        self.departed.remove(&id.run);
        self.seal.set_member(id.run, true);
        self.partition.note_up(id.run, id.addr);
        self.events.push_back(Event::MemberUp(Member::new(id, MemberState::Alive, false)));
        self.schedule_exchange(now);
        true
    }

    /// Removes a member from the peers. Returns whether it was a peer.
    fn member_down(&mut self, id: &Identity, now: Timestamp) -> bool {
        let Some(peer) = self.peers.get(&id.run).filter(|peer| peer.addr == id.addr) else { return false };
        // A member that has never contacted this node may be fake, so it must not reduce the node's share of a quota.
        let is_missing = peer.is_confirmed && !peer.is_leaving;
        self.peers.remove(&id.run);
        self.departed.retain(|_, until| *until > now);
        self.departed.insert(id.run, now.saturating_add(Self::DEPARTED_GRACE));
        self.seal.set_member(id.run, false);
        if is_missing {
            self.partition.note_missing(id.run, id.addr, now);
        }
        self.events.push_back(Event::MemberDown(Member::new(id, MemberState::Alive, false)));
        true
    }

    /// Updates everything that depends on the number of peers, including this node's share of the quotas.
    pub(super) fn peers_changed(&mut self) {
        let (peers, missed) = (self.peers.len(), self.partition.missed());
        self.table.scopes().set_peers(peers, missed);
        self.push.peers = u32::try_from(peers).unwrap_or(u32::MAX);
        tracing::debug!(members = peers + 1, missed, "members changed");
    }
}
