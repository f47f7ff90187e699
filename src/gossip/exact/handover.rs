//! The hand-over of keys between owners.
//!
//! A member is a candidate, an owner, or has resigned. Whenever a node learns of a change, it starts a *round*: it
//! polls all peers until each has reported the same owners. The round *settles* once the node also has the updates
//! that these peers had by then. Four rules keep two nodes from deciding on one key:
//!
//! 1. An owner gives up a key at once when it learns of an owner with a higher weight.
//! 2. It takes over a key only when a round settles. Keys that do not move are never held up.
//! 3. A candidate becomes an owner only when it is ready and a round settles. So keys move when all is prepared.
//! 4. After a pause, or after it was declared down, an owner is a candidate again.
//!
//! The hand-over causes no traffic until a node expects strict requests.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::Duration,
};

use crate::{
    bucket::Timestamp,
    crdt::{Digest, RunId},
    gossip::{
        EngineConfig, Pace, PartitionPolicy,
        exchanges::StreamId,
        wire::{Backing, Role},
    },
};

use super::{
    ExactScopes, Phase,
    catch_up::{CatchUp, Holdings},
    majority::Majority,
    owner_among,
    status::Status,
};

/// This node's part in the hand-over.
#[derive(Debug)]
pub(super) struct Handover {
    pub(super) is_active: bool,
    pub(super) own: RunId,
    pub(super) pace: Pace,
    pub(super) role: Role,
    pub(super) term: u32,
    /// One entry for each peer.
    pub(super) members: BTreeMap<RunId, Member>,
    /// The members whose role is `Owner`, including this node.
    pub(super) owners: BTreeSet<RunId>,
    /// The owners at the end of this node's last round as an owner, and all that were added since. The node holds the
    /// keys for which it has the highest weight among them. Empty if it holds none.
    pub(super) rivals: BTreeSet<RunId>,
    /// When the current round began; `None` if it has settled.
    pub(super) round: Option<Timestamp>,
    pub(super) last_poll: Option<Timestamp>,
    pub(super) next_poll: Option<Timestamp>,
    last_input: Timestamp,
    /// Until this time, a node that has resigned still answers its peers.
    pub(super) lingers_until: Timestamp,
    pub(super) start: Start,
    pub(super) catch_up: CatchUp,
    pub(super) majority: Option<Majority>,
    pub(super) status: Status,
}

/// Whether this node may assume that it knows all nodes that decide.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Start {
    /// Discovery has not answered yet.
    Searching,
    /// Discovery has found no other node, but this node may be a seed that has restarted. Until the given time, it waits
    /// for the members to find it.
    Listening(Timestamp),
    Done,
}

/// What this node knows about a peer's part in the hand-over.
#[derive(Debug)]
pub(super) struct Member {
    pub(super) addr: SocketAddr,
    pub(super) role: Role,
    pub(super) term: u32,
    pub(super) contact: Contact,
    /// When the peer became a member, or last changed its role.
    pub(super) since: Timestamp,
    /// What the peer had when it reported the same owners in the current round, or when it resigned.
    pub(super) holdings: Option<Holdings>,
    pub(super) backing: Backing,
    /// When this node sent the latest poll that the peer has answered.
    pub(super) vouched: Option<Timestamp>,
    /// Whether the peer takes part in in-flight limits; `None` until it has sent a poll or answered one.
    pub(super) knows_slots: Option<bool>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Contact {
    /// The peer has not answered yet, perhaps because it does not know this node. Holds when to announce this node.
    Pending(Timestamp),
    /// The peer runs a release without the hand-over.
    Older,
    /// The peer's clock showed `theirs` no later than this node's showed `ours`.
    Made { theirs: Timestamp, ours: Timestamp },
}

impl Member {
    pub(super) fn is_older(&self) -> bool {
        self.contact == Contact::Older
    }

    pub(super) fn stays(&self) -> bool {
        self.role != Role::Resigned
    }
}

impl Handover {
    pub(super) fn new(config: &EngineConfig, now: Timestamp) -> Self {
        let needs_majority = config.on_partition == PartitionPolicy::Majority;
        // A node must know its voters before a cut, so it cannot wait for the first request.
        let start = needs_majority.then_some(now);
        Self {
            is_active: needs_majority,
            own: config.run,
            pace: config.pace,
            role: Role::Candidate,
            term: 0,
            members: BTreeMap::new(),
            owners: BTreeSet::new(),
            rivals: BTreeSet::new(),
            round: start,
            last_poll: None,
            next_poll: start,
            last_input: now,
            lingers_until: now,
            start: Start::Searching,
            catch_up: CatchUp::default(),
            majority: needs_majority.then(|| Majority::new(&config.pace)),
            status: Status::default(),
        }
    }

    pub(super) fn next_timeout(&self) -> Timestamp {
        self.next_poll.unwrap_or(Timestamp::MAX)
    }

    /// Returns how long to wait for a peer that may never answer, and is not needed: a few round trips at least.
    pub(super) fn patience(&self) -> Duration {
        (self.pace.probe_interval / 20).max(Duration::from_millis(1))
    }

    /// Returns whether a member decides without a hand-over. Strict requests are then handled like ordinary ones.
    pub(super) fn has_older_peer(&self) -> bool {
        self.members.values().any(|member| member.is_older() && member.stays())
    }

    /// Returns the member that holds a key, or is about to.
    pub(super) fn owner_of(&self, digest: Digest) -> Option<RunId> {
        owner_among(self.owners.iter().copied(), digest)
    }

    pub(super) fn is_owner(&self, run: RunId) -> bool {
        self.owners.contains(&run)
    }

    /// Returns whether a peer can keep receipts.
    pub(super) fn is_keeper(&self, run: RunId) -> bool {
        self.members.get(&run).is_some_and(|member| member.stays() && matches!(member.contact, Contact::Made { .. }))
    }

    /// Returns whether a peer has all that this node needs from it, or need not be waited for.
    pub(super) fn has_reported(&self, member: &Member, now: Timestamp) -> bool {
        // A member that has resigned may be gone. Other members have receipts for all of its admissions.
        member.holdings.is_some() || (!member.stays() && now.saturating_since(member.since) >= self.patience())
    }

    /// Records that a node has resigned. Returns whether it was a member that had not.
    pub(super) fn note_resigned(&mut self, run: RunId, now: Timestamp) -> bool {
        self.majority.iter_mut().for_each(|majority| majority.note_resigned(run));
        let Some(member) = self.members.get_mut(&run).filter(|member| member.stays()) else { return false };
        (member.role, member.since, member.holdings) = (Role::Resigned, now, None);
        true
    }

    fn set_role(&mut self, role: Role) {
        (self.role, self.term) = (role, self.term.saturating_add(1));
        self.rivals.clear();
    }
}

impl ExactScopes<'_> {
    /// Returns whether this node may decide on a strict request now.
    pub(super) fn holds_key(&self, digest: Digest, now: Timestamp) -> bool {
        let handover = &self.state.handover;
        owner_among(handover.rivals.iter().copied(), digest) == Some(self.core.config.run)
            && handover.backing(now) != Backing::Minority
    }

    pub(super) fn has_resigned(&self) -> bool {
        self.state.handover.role == Role::Resigned
    }

    pub(super) fn activate_handover(&mut self, now: Timestamp) {
        if !std::mem::replace(&mut self.state.handover.is_active, true) {
            // Callers may have decided while this node was alone.
            self.update_sole_owner();
            self.publisher().flush_now(now);
            self.begin_round(now);
        }
    }

    /// Handles a result of discovery. `has_addresses` tells whether it has any, including this node's.
    pub(in super::super) fn note_discovery(&mut self, has_addresses: bool, now: Timestamp) {
        /// Members contact a missing seed every second.
        const LISTEN: Duration = Duration::from_millis(2_500);
        let handover = &mut self.state.handover;
        if handover.start == Start::Searching {
            let may_be_seed = self.core.roster.found.is_empty() && (has_addresses || handover.majority.is_some());
            handover.start = if may_be_seed { Start::Listening(now.saturating_add(LISTEN)) } else { Start::Done };
        }
    }

    pub(super) fn stop_listening_if_due(&mut self, now: Timestamp) {
        if matches!(self.state.handover.start, Start::Listening(until) if until <= now) {
            self.state.handover.start = Start::Done;
            self.update_sole_owner();
        }
    }

    /// Checks whether this process was paused for so long that peers may have declared it down.
    pub(in super::super) fn notice_absence(&mut self, now: Timestamp) {
        let handover = &mut self.state.handover;
        let gap = now.saturating_since(handover.last_input);
        handover.last_input = handover.last_input.max(now);
        // While a node has peers, SWIM runs a timer five times in each probe interval.
        if gap > handover.pace.probe_interval / 5 + handover.pace.suspicion_timeout / 3 && !handover.members.is_empty()
        {
            self.give_up_keys(now);
        }
    }

    /// Makes this node a candidate again, because other nodes may have decided on its keys.
    pub(in super::super) fn give_up_keys(&mut self, now: Timestamp) {
        if self.state.handover.is_active {
            self.state.handover.catch_up.note_return(now);
            self.step_down(now);
        }
    }

    pub(super) fn step_down(&mut self, now: Timestamp) {
        if !self.has_resigned() {
            self.state.handover.set_role(Role::Candidate);
            self.revoke_unconfirmed(now);
            self.begin_round(now);
        }
    }

    /// Gives up all keys for good, because this node is leaving.
    pub(in super::super) fn resign(&mut self, now: Timestamp) {
        let handover = &mut self.state.handover;
        handover.set_role(Role::Resigned);
        if handover.is_active && !handover.members.is_empty() {
            // Peers may still need an answer that was lost, or this node's last updates.
            handover.lingers_until = now.saturating_add((handover.patience() * 4).min(Duration::from_secs(1)));
        }
        self.state.slots.ledger.close(now);
        self.revoke_unconfirmed(now);
        self.begin_round(now);
    }

    /// Catches up after peers were added or removed, or have sent a leave message. Returns the exchanges to abort.
    pub(in super::super) fn follow_peers(&mut self, now: Timestamp) -> Vec<StreamId> {
        let handover = &mut self.state.handover;
        let peers = &self.core.roster.peers;
        let was_alone = handover.members.is_empty();
        let removed: Vec<RunId> = handover.members.keys().copied().filter(|run| !peers.contains_key(run)).collect();
        let mut has_changed = !removed.is_empty();
        let mut flushes = false;
        for run in &removed {
            let Some(member) = handover.members.remove(run) else { continue };
            flushes |= member.is_older();
            handover.catch_up.note_down(*run, !member.stays(), now);
        }
        for (run, peer) in peers {
            let member = handover.members.entry(*run).or_insert_with(|| {
                has_changed = true;
                flushes |= was_alone;
                handover.catch_up.note_up(*run);
                handover.majority.iter_mut().for_each(|majority| majority.note_up(*run, peer.addr));
                let role = Role::Candidate;
                let backing = Backing::Unknown;
                let contact = Contact::Pending(now);
                Member {
                    addr: peer.addr,
                    role,
                    term: 0,
                    contact,
                    since: now,
                    holdings: None,
                    backing,
                    vouched: None,
                    knows_slots: None,
                }
            });
            if peer.is_leaving {
                flushes |= member.is_older() && member.stays();
                has_changed |= handover.note_resigned(*run, now);
            }
        }
        self.update_sole_owner();
        if flushes && self.state.handover.is_active {
            // Admissions that were made without the hand-over may be unpublished.
            self.publisher().flush_now(now);
        }
        removed.iter().for_each(|run| self.abandon_requests_to(now, *run));
        self.state.postponed.wake(now);
        if has_changed {
            self.begin_round(now);
        }
        self.state.handover.catch_up.fetches_from(&removed)
    }

    /// Updates the owners, and discards the reports of the members that stay.
    pub(super) fn begin_round(&mut self, now: Timestamp) {
        let handover = &mut self.state.handover;
        if handover.is_active {
            let owners = handover.members.iter().filter(|(_, member)| member.role == Role::Owner);
            let own = (handover.role == Role::Owner).then_some(handover.own);
            handover.owners = owners.map(|(run, _)| *run).chain(own).collect();
            if !handover.rivals.is_empty() {
                handover.rivals.extend(&handover.owners);
            }
            handover.members.values_mut().filter(|member| member.stays()).for_each(|member| member.holdings = None);
            handover.round = Some(now);
            handover.poll_soon(now);
            self.merge_all_receipts(now);
            self.in_flight().follow_view(now);
        }
        self.update_sole_owner();
        self.try_to_settle(now);
    }

    /// Ends the round if nothing is missing any more.
    pub(in super::super) fn try_to_settle(&mut self, now: Timestamp) {
        let handover = &self.state.handover;
        let may_settle = handover.round.is_some()
            && self.core.phase == Phase::Ready
            && handover.members.values().all(|member| handover.has_reported(member, now))
            && !handover.has_older_peer()
            && (!matches!(handover.start, Start::Listening(_)) || !handover.owners.is_empty())
            && self.has_caught_up(now)
            && self.has_mandate(now);
        if !may_settle {
            return;
        }
        let handover = &mut self.state.handover;
        handover.round = None;
        handover.majority.iter_mut().for_each(|majority| majority.elect(&handover.members));
        if handover.role == Role::Candidate {
            handover.set_role(Role::Owner);
            return self.begin_round(now);
        }
        handover.rivals = handover.owners.clone();
        self.state.requester.wake_parked(now);
        self.update_sole_owner();
    }
}
