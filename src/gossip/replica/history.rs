//! The runs that a node's levels reflect: when they started, for how long they stay in the log, and which are forgotten.
//!
//! Usually a log forgets a run soon after its end. But a snapshot may return at any time, and only the runs show what it
//! lacks, and what it adds. So nodes keep ended runs once any of them uses snapshots.
//!
//! Start times order the runs that a log forgets. Each run states its own, so all nodes agree on that order.

use std::{collections::BTreeMap, time::Duration};

use crate::{
    bucket::Timestamp,
    crdt::{RunId, Version},
    gossip::{
        EngineConfig,
        wire::{Coverage, MAX_RUNS, Starts},
    },
};

use super::{PeerLog, Replica, sweep::Sweep};

#[derive(Debug)]
pub(super) struct History {
    /// The start of each run in the log, as far as it is known, in milliseconds since the Unix epoch.
    pub(super) starts: BTreeMap<RunId, u64>,
    /// See [`Coverage::forgotten`].
    pub(super) forgotten: Option<Starts>,
    /// See [`Coverage::keeps_runs`].
    pub(super) keeps_runs: bool,
    /// The end of the time after this node's start in which other nodes may return with their snapshots.
    young_until: Timestamp,
}

impl History {
    pub(super) fn new(config: &EngineConfig, now: Timestamp) -> Self {
        let spreading = config.pace.anti_entropy_interval.saturating_mul(Sweep::SPREADING);
        Self {
            starts: BTreeMap::from([(config.run, config.started)]),
            forgotten: None,
            keeps_runs: config.expects_snapshots,
            young_until: now.saturating_add(config.key_ttl).saturating_add(spreading),
        }
    }

    pub(super) fn note_forgotten(&mut self, starts: impl IntoIterator<Item = u64>) {
        for start in starts {
            let Starts { first, last } = self.forgotten.unwrap_or(Starts { first: start, last: start });
            self.forgotten = Some(Starts { first: first.min(start), last: last.max(start) });
        }
    }

    /// Adds all that `other` has forgotten.
    pub(super) fn inherit_forgotten(&mut self, other: Option<Starts>) {
        self.note_forgotten(other.into_iter().flat_map(|Starts { first, last }| [first, last]));
    }
}

/// Returns whether a run that a log does not list may be one that it has forgotten.
pub(super) fn may_be_forgotten(started: u64, forgotten: Option<Starts>) -> bool {
    forgotten.is_some_and(|Starts { first, last }| (first..=last).contains(&started))
}

impl Replica {
    pub(super) fn wall_millis(&self, now: Timestamp) -> u64 {
        self.wall_clock.1.saturating_add(now.saturating_since(self.wall_clock.0).as_millis() as u64)
    }

    /// Returns the time since the wall clock showed `millis`.
    pub(super) fn age_of(&self, millis: u64, now: Timestamp) -> Duration {
        Duration::from_millis(self.wall_millis(now).saturating_sub(millis))
    }

    pub(in crate::gossip) fn set_history_from(&mut self, millis: u64) {
        self.history_from = Some(millis);
        self.snapshot_state.set_history_from(millis);
    }

    /// Returns whether this node's history began within `key_ttl`. An older history then takes all its cells for new.
    pub(in crate::gossip) fn has_young_history(&self, now: Timestamp) -> bool {
        self.history_from.is_some_and(|history| self.age_of(history, now) < self.key_ttl)
    }

    pub(super) fn is_young(&self, now: Timestamp) -> bool {
        now < self.history.young_until
    }

    /// Returns whether cells must neither expire nor restart, because a node may still return with a snapshot that this
    /// node has not seen. The two can add up their counts only if one of them has all the cells that the other lacks.
    pub(in crate::gossip) fn awaits_snapshots(&self, now: Timestamp) -> bool {
        // Once a full log has dropped a cell of this run, no snapshot can catch up by cells.
        self.history.keeps_runs && self.is_young(now) && self.log.dropped_version(self.log.own()) == Version::NONE
    }

    /// Keeps ended runs from now on, because this node takes a snapshot.
    pub(in crate::gossip) fn keep_runs(&mut self) {
        self.history.keeps_runs = true;
    }

    /// Returns whether the levels reflect the run that has started at this time, although the log has forgotten it.
    pub(in crate::gossip) fn has_forgotten(&self, started: u64) -> bool {
        may_be_forgotten(started, self.history.forgotten)
    }

    /// Records when a run has started.
    pub(in crate::gossip) fn note_start(&mut self, run: RunId, started: u64) {
        // A member that has to retry with a later start keeps its run.
        if self.history.starts.len() < 2 * MAX_RUNS {
            let known = self.history.starts.entry(run).or_insert(started);
            *known = started.min(*known);
        }
    }

    pub(super) fn coverage(&self, now: Timestamp) -> Coverage {
        let History { keeps_runs, forgotten, .. } = self.history;
        let has_all_counts = self.late_scopes.are_complete() && !self.may_lack_keys(now);
        Coverage { keeps_runs, has_all_counts, forgotten }
    }

    /// Removes the runs that have ended, once the log does not need them any more.
    pub(in crate::gossip) fn forget_runs(&mut self, now: Timestamp, may_be_alive: impl Fn(RunId) -> bool) {
        let Self { log, history, .. } = self;
        let start_of = |run| history.starts.get(&run).copied();
        let forgotten = if history.keeps_runs {
            log.forget_surplus_runs(now, &may_be_alive, start_of)
        } else {
            log.forget_runs(now, &may_be_alive)
        };
        let starts: Vec<u64> = forgotten.into_iter().filter_map(start_of).collect();
        history.note_forgotten(starts);
        history.starts.retain(|run, _| log.knows(*run) || may_be_alive(*run));
    }

    /// Removes the runs of peers that `is_chosen` selects by their id and start.
    pub(in crate::gossip) fn forget_runs_if(&mut self, is_chosen: impl Fn(RunId, u64) -> bool) {
        let starts = self.history.starts.iter().map(|(run, started)| (*run, *started));
        let mut chosen: Vec<_> = starts.filter(|(run, at)| *run != self.log.own() && is_chosen(*run, *at)).collect();
        chosen.retain(|(run, _)| self.log.forget_run(*run));
        self.history.note_forgotten(chosen.iter().map(|(_, started)| *started));
    }

    /// Lets all cells of the younger history count as new to the older one. Its nodes have started while they could
    /// reach no member of the older one.
    pub(super) fn meet_other_history(&mut self, peer: &mut PeerLog, now: Timestamp) {
        let Some((theirs, own)) = peer.summary.and_then(|of| of.history_from).zip(self.history_from) else { return };
        let age = self.age_of(theirs.max(own), now);
        // After `key_ttl`, the older history may have merged runs of the younger one, and forgotten them.
        if age >= self.key_ttl || !self.origin().snapshots().is_empty() {
            return;
        }
        if own < theirs {
            self.note_new_history(peer, now.saturating_sub(age));
        } else if theirs < own && peer.origin().snapshots().is_empty() {
            self.list_lacked_runs(peer, Some(Starts { first: 0, last: own - 1 }), now);
        }
    }

    /// Records that the peer's history began at the time `began`, and that this node's levels reflect none of it.
    pub(super) fn note_new_history(&mut self, peer: &PeerLog, began: Timestamp) {
        for run in peer.held.keys() {
            if self.log.in_sync(*run).is_none() {
                self.note_new_run(*run, began);
            }
        }
    }

    /// Records which runs the levels of a peer have brought along, once all of them were merged.
    pub(super) fn inherit_runs(&mut self, peer: &PeerLog, now: Timestamp) {
        let Some(coverage) = peer.coverage() else {
            // An earlier release does not report what it has forgotten, and 6bbf910 not even its history.
            let first = peer.summary.map_or(Some(0), |summary| summary.history_from);
            return self.history.note_forgotten(first.into_iter().chain([self.wall_millis(now)]));
        };
        self.history.inherit_forgotten(coverage.forgotten);
        let skipped = peer.held.values().filter(|held| held.version != Version::NONE && !self.log.knows(held.run));
        self.history.note_forgotten(skipped.filter_map(|held| held.started));
    }
}
