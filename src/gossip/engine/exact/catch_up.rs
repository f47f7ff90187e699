//! Catching up: before a node takes over keys, it must have every update that its peers had when they reported.
//!
//! These are each peer's own updates, and those of members that have left or failed. Usually the broadcasts have
//! delivered them. Otherwise, the node runs anti-entropy with the peers that have more.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use crate::{
    bucket::Timestamp,
    crdt::{RunId, Version},
    gossip::wire::{Former, MAX_FORMER, Report, Role},
};

use super::{
    super::StreamId,
    Engine,
    handover::{Handover, Member},
};

#[derive(Debug, Default)]
pub(super) struct CatchUp {
    /// Former members, whether each had resigned, and when it was removed. Newest first.
    former: VecDeque<(RunId, bool, Timestamp)>,
    /// The running exchanges, and their peers.
    fetches: BTreeMap<StreamId, RunId>,
    /// When this node noticed that it was away; `None` once it has completed an exchange since. Versions do not show
    /// what it has missed: runs may have begun, ended and been forgotten.
    returned: Option<Timestamp>,
}

/// What a peer had when it reported.
#[derive(Debug)]
pub(super) struct Holdings {
    versions: Vec<(RunId, Version)>,
    history_from: Option<u64>,
    fetch: Fetch,
}

/// The exchange that delivers a peer's [`Holdings`]. An exchange that began before the report does not count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fetch {
    NotRunning,
    Running(StreamId),
    Completed,
}

impl Holdings {
    pub(super) fn of(sender: RunId, report: &Report) -> Self {
        let former = report.former.iter().map(|former| (RunId::from_raw(former.run), former.version));
        let versions = former.chain([(sender, report.version)]).collect();
        Self { versions, history_from: report.history_from, fetch: Fetch::NotRunning }
    }
}

impl CatchUp {
    /// How long reports mention a former member. By then, anti-entropy has spread its last updates.
    const FORMER_FOR: Duration = Duration::from_secs(60);
    /// Maximum number of exchanges at a time.
    const MAX_FETCHES: usize = 8;

    pub(super) fn note_up(&mut self, run: RunId) {
        self.former.retain(|(former, ..)| *former != run);
    }

    pub(super) fn note_down(&mut self, run: RunId, has_resigned: bool, now: Timestamp) {
        self.former.push_front((run, has_resigned, now));
        self.former.truncate(MAX_FORMER);
    }

    pub(super) fn note_return(&mut self, now: Timestamp) {
        self.returned = Some(now);
    }
}

impl Handover {
    /// Returns the members that have resigned or were recently removed, and whether each has resigned.
    fn former(&self, now: Timestamp) -> impl Iterator<Item = (RunId, bool)> {
        let leaving = self.members.iter().filter(|(_, member)| !member.stays()).map(|(run, _)| (*run, true));
        let recent =
            self.catch_up.former.iter().filter(move |(.., at)| now.saturating_since(*at) < CatchUp::FORMER_FOR);
        leaving.chain(recent.map(|(run, has_resigned, _)| (*run, *has_resigned))).take(MAX_FORMER)
    }

    /// Returns whether the current round can give keys to this node.
    pub(super) fn gains_keys(&self) -> bool {
        self.role != Role::Resigned && (self.rivals.is_empty() || self.rivals != self.owners)
    }
}

impl Engine {
    /// Returns [`Report::former`].
    pub(super) fn former_members(&self, now: Timestamp) -> Vec<Former> {
        let former = |(run, has_resigned): (RunId, bool)| Former {
            run: run.raw(),
            version: self.replica.log().newest_version(run),
            has_resigned,
        };
        self.exact.handover.former(now).map(former).collect()
    }

    /// Returns the runs whose cells an exchange sends even if they follow a gap, which no node may be able to close.
    pub(in super::super) fn runs_to_hand_over(&self, now: Timestamp) -> Vec<RunId> {
        let handover = &self.exact.handover;
        if handover.is_active { handover.former(now).map(|(run, _)| run).collect() } else { Vec::new() }
    }

    /// Returns whether a peer has reported updates that this node may lack.
    pub(super) fn lags_behind(&self, member: &Member, now: Timestamp) -> bool {
        let Some(holdings) = member.holdings.as_ref().filter(|of| of.fetch != Fetch::Completed) else { return false };
        let log = self.replica.log();
        let histories = holdings.history_from.zip(self.replica.lineage.history_from());
        (self.exact.handover.catch_up.returned.is_some() && member.stays())
            || (member.stays() && self.may_have_restored_more(member.addr, now))
            || histories.is_some_and(|(theirs, own)| theirs < own)
            || holdings.versions.iter().any(|(run, version)| log.version_of(*run) < *version)
    }

    pub(super) fn has_caught_up(&self, now: Timestamp) -> bool {
        let (handover, pace) = (&self.exact.handover, &self.config.pace);
        // Timers that expired during a pause can make a node declare live peers down. These need time to reconnect.
        let detection = pace.probe_interval + pace.suspicion_timeout;
        if handover.catch_up.returned.is_some_and(|at| now.saturating_since(at) < detection) {
            return false;
        }
        let lacks_levels =
            handover.role == Role::Candidate && !handover.members.is_empty() && self.exchanges.awaits_levels();
        !handover.gains_keys()
            || (!lacks_levels && !handover.members.values().any(|member| self.lags_behind(member, now)))
    }

    /// Opens exchanges with the peers that have updates which this node lacks.
    pub(super) fn fetch_missing(&mut self, now: Timestamp) {
        let handover = &self.exact.handover;
        let is_wanted = handover.round.is_some() && handover.gains_keys() && !handover.has_older_peer();
        if !is_wanted || self.phase.is_joining() || self.exchanges.is_loading() {
            return;
        }
        // After an absence, each peer would send the same large backlog.
        let (catch_up, members) = (&handover.catch_up, handover.members.iter());
        let most = if catch_up.returned.is_some() { 1 } else { CatchUp::MAX_FETCHES };
        let is_free = |run: &RunId| !catch_up.fetches.values().any(|peer| peer == run);
        let ahead = members.filter(|(run, member)| is_free(run) && self.lags_behind(member, now));
        let room = most.saturating_sub(catch_up.fetches.len());
        for (run, addr) in ahead.map(|(run, member)| (*run, member.addr)).take(room).collect::<Vec<_>>() {
            let id = self.open_for_handover(addr, now);
            let handover = &mut self.exact.handover;
            handover.catch_up.fetches.insert(id, run);
            if let Some(holdings) = handover.members.get_mut(&run).and_then(|member| member.holdings.as_mut()) {
                holdings.fetch = Fetch::Running(id);
            }
        }
    }

    pub(super) fn abort_fetches_from(&mut self, peers: &[RunId], now: Timestamp) {
        let fetches = self.exact.handover.catch_up.fetches.iter().filter(|(_, peer)| peers.contains(peer));
        fetches.map(|(id, _)| *id).collect::<Vec<_>>().into_iter().for_each(|id| self.abort_exchange(now, id));
    }

    /// Handles the end of any exchange.
    pub(in super::super) fn note_exchange_end(&mut self, now: Timestamp, id: StreamId, is_completed: bool) {
        let handover = &mut self.exact.handover;
        if let Some(run) = handover.catch_up.fetches.remove(&id)
            && let Some(holdings) = handover.members.get_mut(&run).and_then(|member| member.holdings.as_mut())
            && holdings.fetch == Fetch::Running(id)
        {
            holdings.fetch = if is_completed { Fetch::Completed } else { Fetch::NotRunning };
            handover.catch_up.returned.take_if(|_| is_completed);
        }
        self.try_to_settle(now);
    }
}
