//! Polls and reports: how members learn each other's roles, and what a round of the hand-over waits for.

use std::time::Duration;

use crate::{
    bucket::Timestamp,
    crdt::RunId,
    gossip::wire::{Backing, ExactMessage, Report, Role},
};

use super::{
    ExactScopes,
    catch_up::Holdings,
    handover::{Contact, Handover, Member},
    majority::Majority,
    mix,
};

impl Handover {
    /// Shortest and longest time between two polls of a round.
    const POLL_GAP: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(100));

    /// Converts a time to the clock of a peer. The result is early by the delay of the network.
    pub(super) fn on_clock_of(&self, run: RunId, time: Timestamp) -> Timestamp {
        match self.members.get(&run).map(|member| member.contact) {
            Some(Contact::Made { theirs, ours }) => theirs.saturating_add(time.saturating_since(ours)),
            _ => Timestamp::MAX,
        }
    }

    pub(super) fn note_clock(&mut self, run: RunId, theirs: Timestamp, now: Timestamp) {
        if let Some(member) = self.members.get_mut(&run) {
            member.contact = Contact::Made { theirs, ours: now };
        }
    }

    /// Returns [`Report::owners`] and [`Report::members`].
    fn hashes(&self) -> (u64, u64) {
        let peers = self.members.iter().map(|(run, member)| (*run, member.role, member.term));
        let all = peers.chain([(self.own, self.role, self.term)]);
        all.fold((0, 0), |(owners, members), (run, role, term)| match role {
            Role::Owner => (owners ^ mix(run.raw() ^ mix(term.into())), members ^ mix(run.raw())),
            Role::Candidate => (owners, members ^ mix(run.raw())),
            Role::Resigned => (owners, members),
        })
    }

    /// Returns whether a report counts for the current round.
    fn accepts(&self, report: &Report) -> bool {
        let (owners, members) = self.hashes();
        // Two candidates that do not know each other would both become owners, and then wait until they meet.
        let knows_all = self.role == Role::Owner || report.members == members;
        // With an older peer, no round settles. Accepting the report ends the polls.
        (report.is_complete && report.owners == owners && knows_all) || self.has_older_peer()
    }

    /// Schedules the next poll as early as the datagram budget allows.
    pub(super) fn poll_soon(&mut self, now: Timestamp) {
        let cost = Duration::from_secs(1) / self.pace.datagram_budget * self.members.len() as u32;
        let earliest = self.last_poll.map_or(now, |last| last.saturating_add(cost).max(now));
        self.next_poll = Some(self.next_timeout().min(earliest));
    }
}

impl ExactScopes<'_> {
    fn report(&mut self, now: Timestamp) -> Report {
        if self.state.handover.round.is_some() {
            self.merge_all_receipts(now);
        }
        // The report names this node's latest version, which the peer then waits for.
        self.send_unconfirmed(now);
        self.publisher().send_queued(now);
        let handover = &self.state.handover;
        let requester = &self.state.requester;
        let mut others = handover.members.keys().filter(|run| !handover.is_owner(**run));
        let is_complete = others.all(|run| requester.awaited_from(*run).next().is_none()) && !handover.has_older_peer();
        let (owners, members) = handover.hashes();
        Report {
            clock: now,
            role: handover.role,
            term: handover.term,
            owners,
            members,
            is_complete,
            backing: handover.backing(now),
            history_from: self.core.replica.lineage.history_from(),
            version: self.core.replica.log().own_version(),
            former: self.former_members(now),
            knows_slots: true,
        }
    }

    /// Polls the peers whose reports are missing, and those whose support for the lease is getting old.
    pub(super) fn poll_members(&mut self, now: Timestamp) {
        if now < self.state.handover.next_timeout() {
            return;
        }
        let handover = &self.state.handover;
        if handover.role == Role::Owner && handover.backing(now) == Backing::Minority {
            self.give_up_keys(now);
        }
        self.try_to_settle(now);
        self.fetch_missing(now);
        self.announce_to_silent_members(now);
        self.log_status(now);

        let handover = &self.state.handover;
        let renewal = handover.majority.as_ref().map(Majority::renewal_interval);
        let is_due = |member: &Member| {
            let is_missing = handover.round.is_some() && !handover.has_reported(member, now);
            let is_old = |interval| member.vouched.is_none_or(|at| now.saturating_since(at) >= interval / 2);
            // Each poll of a leaving node has its peers repeat their open requests.
            !member.is_older()
                && (is_missing || (member.stays() && (renewal.is_some_and(is_old) || self.has_resigned())))
        };
        let due: Vec<RunId> =
            handover.members.iter().filter(|(_, member)| is_due(member)).map(|(run, _)| *run).collect();
        if !due.is_empty() {
            let poll = ExactMessage::Poll(self.report(now));
            due.iter().for_each(|run| self.send_exact(*run, &poll));
            self.state.handover.last_poll = Some(now);
        }
        let handover = &mut self.state.handover;
        let (shortest, longest) = Handover::POLL_GAP;
        let gap = handover.round.map(|began| (now.saturating_since(began) / 4).clamp(shortest, longest));
        let cost = Duration::from_secs(1) / handover.pace.datagram_budget * due.len() as u32;
        handover.next_poll =
            gap.map(|gap| gap.max(cost)).into_iter().chain(renewal).min().map(|gap| now.saturating_add(gap));
    }

    /// Announces this node to peers that do not answer. They drop its polls until SWIM has spread that it is a member.
    fn announce_to_silent_members(&mut self, now: Timestamp) {
        let handover = &mut self.state.handover;
        let first_gap = handover.patience() / 8;
        for member in handover.members.values_mut().filter(|member| member.stays()) {
            let Contact::Pending(due) = &mut member.contact else { continue };
            if *due <= now {
                let waited = now.saturating_since(member.since);
                if waited >= first_gap {
                    self.core.roster.membership.announce(now, member.addr);
                }
                *due = now.saturating_add(waited.clamp(first_gap, handover.pace.probe_interval.max(first_gap)));
            }
        }
        self.core.drain_swim(now);
    }

    /// Handles a poll, and answers it with a report.
    pub(super) fn handle_poll(&mut self, now: Timestamp, sender: RunId, report: &Report) {
        self.activate_handover(now);
        self.learn_from(now, sender, report);
        let handover = &mut self.state.handover;
        let is_wanted = handover.round.is_some() && handover.accepts(report);
        // A poll may be old, so it does not count as a report. But it shows that the sender's report would.
        if is_wanted && handover.members.get(&sender).is_some_and(|member| member.holdings.is_none()) {
            handover.poll_soon(now);
        }
        if report.role != Role::Owner {
            self.repeat_requests_to(now, sender);
        }
        let answer = ExactMessage::Report(report.clock, Some(self.report(now)));
        self.send_exact(sender, &answer);
        self.try_to_settle(now);
    }

    /// Handles the answer to the poll that this node sent at the time `asked`.
    pub(super) fn handle_report(&mut self, now: Timestamp, sender: RunId, asked: Timestamp, report: Option<&Report>) {
        if self.state.handover.last_poll < Some(asked) {
            return;
        }
        let Some(report) = report else {
            let Some(member) = self.state.handover.members.get_mut(&sender) else { return };
            if matches!(member.contact, Contact::Pending(_)) {
                (member.contact, member.knows_slots) = (Contact::Older, Some(false));
                self.step_down(now);
            }
            return;
        };
        self.learn_from(now, sender, report);
        let handover = &mut self.state.handover;
        let counts = handover.round.is_some_and(|began| began <= asked) && handover.accepts(report);
        let Some(member) = handover.members.get_mut(&sender) else { return };
        member.vouched = member.vouched.max(Some(asked));
        if counts && member.holdings.is_none() {
            member.holdings = Some(Holdings::of(sender, report));
        }
        self.try_to_settle(now);
    }

    /// Records the role of the sender, and the resignations that it knows of.
    fn learn_from(&mut self, now: Timestamp, sender: RunId, report: &Report) {
        let handover = &mut self.state.handover;
        handover.note_clock(sender, report.clock, now);
        let Some(member) = handover.members.get_mut(&sender) else { return };
        let is_first_report = member.knows_slots.replace(report.knows_slots) != Some(report.knows_slots);
        let mut has_changed = false;
        if report.term >= member.term {
            member.backing = report.backing;
        }
        if report.role == Role::Resigned {
            has_changed = handover.note_resigned(sender, now);
            // This report is final, so it counts for every round.
            if let Some(member) = handover.members.get_mut(&sender) {
                member.holdings.get_or_insert_with(|| Holdings::of(sender, report));
            }
        } else if report.term > member.term && member.stays() {
            (member.role, member.term, member.since, has_changed) = (report.role, report.term, now, true);
        }
        for former in report.former.iter().filter(|former| former.has_resigned) {
            has_changed |= handover.note_resigned(RunId::from_raw(former.run), now);
        }
        if has_changed {
            self.begin_round(now);
        } else if is_first_report {
            self.in_flight().follow_view(now);
        }
    }
}
