//! A peer's log, as the peer has described it in one exchange, and what this node concludes from it.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use crate::{
    bucket::Timestamp,
    crdt::{Cell, Dropped, KeyRecord, RunId, ScopedDigest, Version},
    gossip::{
        Origin, Stats,
        wire::{Coverage, Covered, HeldRun, Notes, Summary},
    },
};

use super::{
    Replica,
    comparison::Comparison,
    outcome::{Lacked, Standing},
};

/// What a peer has reported about its log in one exchange.
#[derive(Debug)]
pub(in crate::gossip) struct PeerLog {
    /// The peer's version vector at the start of the exchange.
    pub(in crate::gossip) held: BTreeMap<RunId, HeldRun>,
    /// The members that this vector lacks, because the peer has not met them yet.
    pub(in crate::gossip) unlisted_members: Vec<RunId>,
    /// When that vector arrived.
    pub(in crate::gossip) received: Timestamp,
    /// `None` if the peer runs the release 6bbf910.
    pub(in crate::gossip) summary: Option<Summary>,
    /// The notes of the last batch that had any.
    pub(in crate::gossip) notes: Notes,
    /// Whether the peer's levels replace those that this node has restored from a snapshot without a log.
    pub(in crate::gossip) replaces: bool,
    /// `None` unless snapshots are in use, and the two logs can be compared.
    pub(in crate::gossip) comparison: Option<Comparison>,
    pub(super) unknown_overlap: Option<UnknownOverlap>,
    /// The hashes of the keys that the peer has sent, while this node may have to lower the levels of all others.
    pub(super) sent_keys: Vec<u64>,
}

/// Why no log tells which updates are in the levels of both nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum UnknownOverlap {
    /// Each node has a snapshot without a log that the other one lacks.
    Snapshots,
    /// The peer may have forgotten all ended runs of this node's log, or may never have known them.
    ForgottenRuns,
}

impl PeerLog {
    pub(in crate::gossip) fn new(held: Vec<HeldRun>, summary: Option<Summary>, received: Timestamp) -> Self {
        let held = held.into_iter().map(|held| (held.run, held)).collect();
        Self {
            held,
            unlisted_members: Vec::new(),
            received,
            summary,
            notes: Notes::default(),
            replaces: false,
            comparison: None,
            unknown_overlap: None,
            sent_keys: Vec::new(),
        }
    }

    pub(super) fn coverage(&self) -> Option<Coverage> {
        self.summary.as_ref()?.coverage
    }

    pub(in crate::gossip) fn origin(&self) -> Origin {
        self.summary.as_ref().map(|summary| summary.origin).unwrap_or_default()
    }

    /// Returns whether the peer is joining, and has reported nothing from a snapshot or from a run that has ended.
    pub(super) fn is_empty(&self, may_be_alive: impl Fn(RunId) -> bool) -> bool {
        self.summary.is_some_and(|of| of.history_from.is_none() && of.origin.snapshots().is_empty())
            && self.coverage().is_some_and(|of| of.forgotten.is_none())
            && self.held.values().all(|held| held.version == Version::NONE || may_be_alive(held.run))
    }

    pub(in crate::gossip) fn version_of(&self, run: RunId) -> Version {
        self.held.get(&run).map_or(Version::NONE, |held| held.version)
    }

    /// Returns whether the peer would still have the cell if it had ever received it.
    fn would_keep(&self, cell: &Cell) -> bool {
        // A peer that does not list the run may have forgotten it, with all its cells.
        let is_listed = self.held.contains_key(&cell.run);
        let dropped = &self.notes.dropped;
        let at = dropped.binary_search_by_key(&cell.run, |dropped| dropped.run);
        let may_have_dropped = at.is_ok_and(|at| dropped[at].epoch >= cell.count.epoch);
        is_listed && !may_have_dropped
    }

    /// Returns when the peer last had all updates of a run; `None` if it never had.
    pub(in crate::gossip) fn in_sync_with(&self, run: RunId) -> Option<Timestamp> {
        let held = self.held.get(&run).filter(|held| held.age_secs != u32::MAX)?;
        Some(self.received.saturating_sub(secs(held.age_secs)))
    }

    /// Returns the runs with which the peer has ever been in sync, each with its version, and the last such time.
    fn in_sync(&self) -> impl Iterator<Item = (RunId, Version, Timestamp)> + '_ {
        self.held.values().filter_map(|held| Some((held.run, held.version, self.in_sync_with(held.run)?)))
    }
}

impl Replica {
    /// Returns this node's version vector.
    pub(in crate::gossip) fn held_runs(&self, now: Timestamp) -> impl Iterator<Item = HeldRun> + '_ {
        self.log.versions().map(move |(run, version)| {
            let started = self.history.starts.get(&run).copied();
            HeldRun { run, version, age_secs: whole_secs(self.log.in_sync_since(run, now)), started }
        })
    }

    /// Returns what follows this node's version vector.
    pub(in crate::gossip) fn summary(&self, is_loading: bool, now: Timestamp) -> Summary {
        let calendar = self.table.calendar();
        Summary {
            history_from: self.history_from,
            origin: self.origin(),
            digest_check: self.table.scopes().digest_check(),
            scopes_check: self.scopes_check(),
            is_loading,
            ban_checks: self.table.bans().checks(),
            wall_millis: calendar.is_used().then(|| calendar.wall_at(now).as_millis() as u64),
            coverage: Some(self.coverage(now)),
        }
    }

    /// Returns whether this node lacks updates whose cells the peer has dropped.
    pub(super) fn is_behind(&self, peer: &PeerLog) -> bool {
        // This node has either forgotten a run with which it was never in sync, or has its permits in its levels.
        let is_followed = |run| self.log.in_sync(run).is_some();
        let lacks = |dropped: &Dropped| is_followed(dropped.run) && self.log.version_of(dropped.run) < dropped.version;
        peer.notes.dropped.iter().any(lacks)
    }

    /// Returns whether the peer lacks updates whose cells this node has dropped.
    pub(super) fn is_ahead(&self, peer: &PeerLog) -> bool {
        // A peer that does not list an ended run has usually forgotten it, long after it had all of its updates.
        let is_listed =
            |run| run == self.log.own() || peer.held.contains_key(&run) || peer.unlisted_members.contains(&run);
        self.log.all_dropped().any(|dropped| is_listed(dropped.run) && peer.version_of(dropped.run) < dropped.version)
    }

    /// Returns how the peer's levels compare with those of this node.
    pub(super) fn standing_of(&self, peer: &PeerLog) -> Standing {
        if peer.replaces {
            return Standing::OutdatesSnapshot;
        }
        // A peer with a younger history may lack whole runs that this node has forgotten. The same goes for snapshots.
        let has_whole_history = peer.summary.is_some_and(|summary| {
            let histories = summary.history_from.zip(self.history_from);
            histories.is_some_and(|(theirs, own)| theirs <= own) && summary.origin.includes(&self.origin())
        });
        match (self.is_ahead(peer), self.is_behind(peer)) {
            // Without refunds, no level is too high. A peer that sends all levels has counts that this node lacks.
            (true, false) if self.knows_refunds && !peer.notes.sends_all_levels => Standing::Behind,
            (false, true) if has_whole_history => Standing::Ahead,
            _ => Standing::Equal,
        }
    }

    /// Returns the permits in this node's cells of a key that the peer's level does not reflect. `sent` is the peer's
    /// record for these cells. The lower bound holds only if that record has all cells of the peer.
    pub(super) fn lacked(
        &self,
        key: ScopedDigest,
        sent: Option<&KeyRecord>,
        refill: Duration,
        peer: &PeerLog,
    ) -> Lacked {
        let mut lacked = Lacked::default();
        for cell in self.log.cells_of(key).filter(|cell| cell.version > peer.version_of(cell.run)) {
            let theirs = sent.and_then(|sent| sent.cells.iter().find(|theirs| theirs.run == cell.run));
            let permits = match theirs {
                // The cell has reached the peer after a gap, or during the exchange.
                Some(theirs) if theirs.count >= cell.count => continue,
                Some(theirs) if theirs.count.epoch == cell.count.epoch => cell.count.permits - theirs.count.permits,
                // The peer has an earlier epoch, or no cell.
                _ => cell.count.permits,
            };
            lacked.most = lacked.most.saturating_add(permits);
            // Like missed permits, these count only if they cannot have been refilled already. They are younger than
            // the peer's last sync with the run, and than the peer's copy of the cell.
            let since_sync = peer.held.get(&cell.run).map(|held| held.age_secs).filter(|age| *age != u32::MAX);
            let age = since_sync.into_iter().chain(theirs.map(|theirs| theirs.age_secs)).min();
            let is_recent = age.is_some_and(|age| age != u32::MAX && secs(age) <= refill);
            let has_baseline = theirs.is_some() || peer.would_keep(&cell);
            if is_recent && has_baseline {
                lacked.least = lacked.least.saturating_add(permits);
            }
        }
        lacked
    }

    /// Prepares the log for a batch of the peer's levels. They reflect the cells that the peer has dropped, so these
    /// cells must not be charged if they arrive later.
    pub(super) fn note_dropped_by(&mut self, peer: &PeerLog, now: Timestamp) {
        for &dropped in &peer.notes.dropped {
            let is_lacked = self.log.knows(dropped.run) && self.log.version_of(dropped.run) < dropped.version;
            // This node's older copies of cells that it lacks are no baselines any more. The version is capped, because
            // the peer must not seem to lack cells that it has received and dropped during the exchange.
            let version = if is_lacked { dropped.version.min(peer.version_of(dropped.run)) } else { Version::NONE };
            self.log.note_dropped(Dropped { version, ..dropped });
            if is_lacked {
                self.covered_by_levels.insert(dropped.run, (dropped.version, now));
            }
        }
    }

    /// Takes over the peer's times of sync for the chosen runs, where this node has the same updates.
    pub(in crate::gossip) fn note_in_sync_like(&mut self, peer: &PeerLog, is_chosen: impl Fn(RunId) -> bool) {
        for (run, version, at) in peer.in_sync().filter(|(run, ..)| is_chosen(*run)) {
            self.log.note_in_sync(run, version, at);
        }
    }

    /// Records what this node has received in an exchange, once the peer has sent everything. `may_be_alive` holds for
    /// the runs of members and of unreachable members, and `is_member` only for the former.
    pub(in crate::gossip) fn finish_receiving(
        &mut self,
        peer: &mut PeerLog,
        covered: &[Covered],
        may_be_alive: impl Fn(RunId) -> bool,
        is_member: impl Fn(RunId) -> bool,
        now: Timestamp,
        stats: &mut Stats,
    ) {
        self.finish_load(peer, now, stats);
        let is_peer_empty = peer.is_empty(&may_be_alive);
        let kept = peer.held.values().filter(|held| peer.comparison.is_some() && self.is_kept(held));
        let kept: BTreeSet<RunId> = kept.map(|held| held.run).collect();
        let may_be_alive = |run| may_be_alive(run) || kept.contains(&run);
        let (log, has_all_levels) = (&mut self.log, peer.notes.sends_all_levels);
        for &Covered { run, from, to, dropped, replaced } in covered {
            let is_first = from == Version::NONE;
            // The peer took an unlisted member for a forgotten run, and sent no levels for its dropped cells. It will
            // in the next exchange, where the run is listed.
            let has_dropped_cells = peer.notes.dropped.iter().any(|of| of.run == run && of.version > from);
            let lacks_levels = is_first && !has_all_levels && is_member(run) && has_dropped_cells;
            // Skip ended runs of which no cell has arrived. Otherwise, the peer would bring back runs that this node
            // has already forgotten.
            if may_be_alive(run) || log.had_cells_of(run) {
                log.fill(run, from, if lacks_levels { from } else { to }, dropped);
            }
            replaced.into_iter().for_each(|version| log.note_replaced(run, version));
            // A node of the release 6bbf910 does not report up to which version it has dropped cells.
            if let Some(epoch) = dropped.filter(|_| is_first && peer.summary.is_none()) {
                log.note_dropped(Dropped { run, epoch, version: Version::from_raw(1) });
            }
        }
        for (run, version, at) in peer.in_sync() {
            if may_be_alive(run) || log.had_cells_of(run) {
                log.note_in_sync(run, version, at);
            }
        }
        // The buckets now reflect the cells that the peer has dropped, so a node that lacks them needs all levels too.
        if has_all_levels {
            peer.notes.dropped.iter().for_each(|dropped| log.note_dropped(*dropped));
            self.inherit_runs(peer, now);
            self.has_levels |= !is_peer_empty;
        }
    }
}

pub(super) fn secs(secs: u32) -> Duration {
    Duration::from_secs(secs.into())
}

/// Returns a time in seconds, rounded up.
pub(super) fn whole_secs(time: Duration) -> u32 {
    u32::try_from(time.as_nanos().div_ceil(1_000_000_000)).unwrap_or(u32::MAX)
}
