//! The comparison of two logs, either of which may come from a snapshot.
//!
//! A restored node looks like one that was paused, except that its peers have not waited for it. A node is *behind* a
//! peer if it has not reached the floor of one of the peer's runs (`crdt::saved`), and the peer is then *ahead*.
//!
//! | this node is | it takes |
//! |---|---|
//! | neither | the peer's cells, as in any exchange |
//! | only behind | all of the peer's levels, plus its own cells that the peer lacks, even if that is lower |
//! | only ahead | the peer's cells, but not its levels |
//! | both | the higher of the two sums, which is a partial merge |

use std::{collections::BTreeSet, mem};

use crate::{
    bucket::{Gcra, Missing, Timestamp},
    crdt::{RunId, ScopedDigest, Version},
    gossip::{
        Origin, RarePath, Stats,
        wire::{Coverage, HeldRun, RecordBatch, Starts},
    },
    table::Charge,
};

use super::{
    PeerLog, Replica,
    history::may_be_forgotten,
    outcome::Standing,
    peer_log::{UnknownOverlap, whole_secs},
};

/// The state of an exchange in which both version vectors list all runs that matter.
#[derive(Clone, Copy, Debug)]
pub(in crate::gossip) struct Comparison {
    /// Whether this node was ahead when the exchange began. The cells that restart later are those that all members have.
    was_ahead: bool,
    /// Whether this node had no levels then. It cannot tell which of two peers is ahead until it has the versions of
    /// one, so it loads from one at a time.
    was_empty: bool,
    /// [`Replica::loads`] when the exchange began, plus one if the exchange is such a transfer itself.
    loads: u64,
    is_load: bool,
}

/// Returns whether a log has only runs that began after all snapshots of `origin`, so that nothing is in both.
fn follows(origin: &Origin, own: &Origin, coverage: Coverage, mut held: impl Iterator<Item = HeldRun>) -> bool {
    own.snapshots().is_empty()
        && coverage.forgotten.is_none()
        && held.all(|held| held.version == Version::NONE || held.started > Some(origin.newest()))
}

impl Replica {
    /// Prepares an exchange, once the peer's versions have arrived. `may_be_alive` holds for the runs of members, and
    /// of unreachable members.
    pub(in crate::gossip) fn compare(
        &mut self,
        peer: &mut PeerLog,
        may_be_alive: impl Fn(RunId) -> bool,
        now: Timestamp,
    ) {
        peer.held
            .values()
            .filter_map(|held| Some((held.run, held.started?)))
            .for_each(|(run, at)| self.note_start(run, at));
        self.history.keeps_runs |= peer.coverage().is_some_and(|coverage| coverage.keeps_runs);
        let shares_keys = peer.summary.is_none_or(|of| of.digest_check == self.table.scopes().digest_check());
        if !self.history.keeps_runs || !shares_keys {
            return self.meet_other_history(peer, now);
        }
        let Some(coverage) = peer.coverage().filter(|coverage| self.is_comparable(peer, *coverage, now)) else {
            RarePath::LogsNotComparable.mark();
            self.give_up_restored_logs(peer, may_be_alive, now);
            let is_mutual = !self.origin().includes(&peer.origin()) && !peer.origin().includes(&self.origin());
            peer.unknown_overlap = is_mutual.then_some(UnknownOverlap::Snapshots);
            return self.meet_other_history(peer, now);
        };
        self.forget_runs_like(peer, coverage, &may_be_alive, now);
        self.list_lacked_runs(peer, coverage.forgotten, now);
        if peer.is_empty(&may_be_alive) {
            // It may load from a node that has forgotten ended runs. Its levels then have their permits without cells.
            peer.held.values_mut().filter(|held| !may_be_alive(held.run)).for_each(|held| held.age_secs = u32::MAX);
        }
        // An empty node takes the peer's levels as they are.
        let was_empty = self.history_from.is_none() && !self.has_levels;
        if !was_empty {
            for held in peer.held.values().filter(|held| self.is_unknown(held)).copied().collect::<Vec<_>>() {
                let age = self.age_of(held.started.unwrap_or_default(), now);
                self.note_new_run(held.run, now.saturating_sub(age));
            }
        }
        let theirs = peer.origin();
        self.knows_refunds |= self.origin().refunded_at.max(theirs.refunded_at) != 0;
        let was_ahead = !theirs.includes(&self.origin()) || self.has_floor_above(peer);
        peer.comparison = Some(Comparison { was_ahead, was_empty, loads: self.loads, is_load: false });
    }

    /// Forgets the runs that the peer has forgotten. Its levels reflect all of them, and their cells here may be old.
    fn forget_runs_like(
        &mut self,
        peer: &mut PeerLog,
        theirs: Coverage,
        may_be_alive: impl Fn(RunId) -> bool,
        now: Timestamp,
    ) {
        let has_ended = |held: &HeldRun| held.run != self.log.own() && !may_be_alive(held.run);
        let (stale, known): (Vec<_>, Vec<_>) = self.held_runs(now).filter(has_ended).partition(|held| {
            !peer.held.contains_key(&held.run) && held.started.is_some_and(|at| may_be_forgotten(at, theirs.forgotten))
        });
        if stale.is_empty() {
            return;
        }
        RarePath::RunForgottenByPeer.mark();
        if known.is_empty() && self.history_from.is_none() {
            peer.unknown_overlap = Some(UnknownOverlap::ForgottenRuns);
            tracing::warn!(
                "the cluster has forgotten the nodes of the snapshot; updates that only it has cannot be added"
            );
        }
        // The peer may still lack the last cells of a recent run.
        let expired: BTreeSet<RunId> =
            stale.iter().map(|held| held.run).filter(|run| !self.log.is_recent(*run, now)).collect();
        self.forget_runs_if(|run, _| expired.contains(&run));
    }

    /// Returns whether the versions show all that one of the two nodes has, and the other lacks. A snapshot without a
    /// log hides that, unless both nodes have it, or the other node has nothing from its time.
    fn is_comparable(&self, peer: &PeerLog, theirs: Coverage, now: Timestamp) -> bool {
        let (own_origin, their_origin) = (self.origin(), peer.origin());
        (own_origin.includes(&their_origin) && their_origin.includes(&own_origin))
            || follows(&own_origin, &their_origin, theirs, peer.held.values().copied())
            || follows(&their_origin, &own_origin, self.coverage(now), self.held_runs(now))
    }

    /// Returns whether this node has certainly never had an update of a peer's run, except for some after a gap.
    fn is_unknown(&self, held: &HeldRun) -> bool {
        self.is_kept(held) && self.log.in_sync(held.run).is_none() && self.log.version_of(held.run) == Version::NONE
    }

    /// Returns whether a peer's run is one that this node would still list if it had ever known it.
    pub(super) fn is_kept(&self, held: &HeldRun) -> bool {
        held.started.is_some_and(|started| !may_be_forgotten(started, self.history.forgotten))
    }

    /// Returns whether a peer has more updates of a run than this node has ever had.
    pub(in crate::gossip) fn lacks_updates_of(&self, held: &HeldRun) -> bool {
        self.log.version_of(held.run) < held.version && (self.log.knows(held.run) || self.is_kept(held))
    }

    /// Adds the runs of which the peer has certainly never had an update to its versions, so that they count as lacked.
    /// `forgotten` has the starts of the runs that the peer may have forgotten.
    pub(super) fn list_lacked_runs(&self, peer: &mut PeerLog, forgotten: Option<Starts>, now: Timestamp) {
        for held in self.held_runs(now).filter(|held| held.age_secs != u32::MAX) {
            let Some(started) = held.started.filter(|at| !may_be_forgotten(*at, forgotten)) else { continue };
            let lacked = HeldRun { version: Version::NONE, age_secs: whole_secs(self.age_of(started, now)), ..held };
            let listed = peer.held.entry(held.run).or_insert(lacked);
            if (listed.version, listed.age_secs) == (Version::NONE, u32::MAX) {
                *listed = lacked;
            }
        }
    }

    fn has_floor_above(&self, peer: &PeerLog) -> bool {
        peer.held.values().any(|held| held.version < self.log.floor_of(held.run))
    }

    /// Returns whether the peer lacks cells that later epochs have replaced here.
    pub(in crate::gossip) fn has_replaced_beyond(&self, mut held: impl Iterator<Item = (RunId, Version)>) -> bool {
        held.any(|(run, version)| version < self.log.replaced_version(run))
    }

    /// Returns whether this node is ahead of the peer, and whether it is behind.
    pub(super) fn ranks(&self, peer: &PeerLog, comparison: Comparison) -> [bool; 2] {
        // A joining node drops the updates that members push during the transfer. The peer receives these too.
        let has_dropped = if self.history_from.is_some() {
            self.is_ahead(peer)
        } else {
            let dropped = |run| self.log.dropped_version(run).min(self.log.version_of(run));
            peer.held.values().any(|held| held.version < dropped(held.run))
        };
        let is_behind = peer.notes.lacks_replaced || self.is_behind(peer) || !self.origin().includes(&peer.origin());
        [comparison.was_ahead || has_dropped || comparison.loads != self.loads, is_behind]
    }

    /// Returns how the peer's levels compare with those of this node.
    pub(super) fn compared_standing(&self, peer: &PeerLog, comparison: Comparison, now: Timestamp) -> Standing {
        // Without refunds, no level is too high. After a panic, the levels have more than the log shows.
        if !self.knows_refunds || self.former_run.is_some() {
            return Standing::Equal;
        }
        match self.ranks(peer, comparison) {
            // All levels may be what a node with incomplete counts has asked for.
            [true, false] if !peer.notes.sends_all_levels || self.coverage(now).has_all_counts => Standing::Behind,
            [false, true] if peer.coverage().is_some_and(|of| of.has_all_counts) => Standing::AheadWithAllCounts,
            [false, true] => Standing::Ahead,
            _ => Standing::Equal,
        }
    }

    /// Returns whether this node needs the peer's levels, but another exchange has changed levels that the versions do not
    /// show yet. The peer's levels would change them too, so this exchange has to be repeated.
    pub(in crate::gossip) fn is_overtaken(&self, peer: &PeerLog, is_loading: bool) -> bool {
        peer.comparison.is_some_and(|comparison| {
            let has_other_load = !comparison.is_load && (is_loading || comparison.loads != self.loads);
            has_other_load && (comparison.was_empty || self.ranks(peer, comparison)[1])
        })
    }

    /// Prepares for a batch of the peer. `is_loading` is set while all levels arrive in another exchange.
    pub(in crate::gossip) fn admit_batch(&mut self, peer: &mut PeerLog, batch: &RecordBatch, is_loading: bool) {
        // An empty node lists the keys too, because another exchange may give it levels before this one ends.
        if peer.replaces || (peer.comparison.is_some() && peer.notes.sends_all_levels) {
            let (salt, room) = (self.table.salt(), self.max_records.saturating_sub(peer.sent_keys.len()));
            peer.sent_keys.extend(batch.keys().map(|(first, ..)| salt.hash(first.digest)).take(room));
        }
        let Some(comparison) = peer.comparison.filter(|comparison| !comparison.is_load) else { return };
        if comparison.was_empty || (peer.notes.sends_all_levels && self.ranks(peer, comparison)[1]) {
            self.loads += 1;
            peer.comparison = Some(Comparison { loads: self.loads, is_load: true, ..comparison });
        } else {
            // Count as ahead of this peer while better levels arrive.
            peer.comparison = Some(Comparison { was_ahead: comparison.was_ahead || is_loading, ..comparison });
        }
    }

    /// Completes an exchange in which the peer has sent all levels. Call this before the versions change.
    pub(super) fn finish_load(&mut self, peer: &mut PeerLog, now: Timestamp, stats: &mut Stats) {
        let Some(comparison) = peer.comparison.filter(|comparison| comparison.is_load) else { return };
        // Exchanges that have begun during the transfer have compared the former versions.
        let standing = self.compared_standing(peer, comparison, now);
        self.loads += 1;
        if standing == Standing::AheadWithAllCounts && peer.notes.sends_all_levels {
            // The errors of a fast quota refill.
            self.clear_unsent_keys(peer, Gcra::is_slow, now, stats);
        }
    }

    /// Lowers the levels that the peer has not sent, because it has none, to the permits that it has not received yet.
    pub(super) fn clear_unsent_keys(
        &mut self,
        peer: &mut PeerLog,
        is_chosen: impl Fn(&Gcra) -> bool,
        now: Timestamp,
        stats: &mut Stats,
    ) {
        let mut sent = mem::take(&mut peer.sent_keys);
        // The list is incomplete, because the peer has more memory than this node.
        if sent.len() >= self.max_records {
            return;
        }
        sent.sort_unstable();
        let (table, salt) = (self.table.clone(), self.table.salt());
        let keys = (0..).map_while(|home| table.keys_of(home)).flatten();
        for key in keys.filter(|key| sent.binary_search(&salt.hash(key.digest)).is_err()) {
            let Some(spec) = table.scopes().find(key.scope) else { continue };
            let (meter, _) = table.meter_of_bucket(&spec, key.digest);
            let lacked = |key: ScopedDigest| {
                let cells = self.log.cells_of(key).filter(|cell| cell.version > peer.version_of(cell.run));
                cells.map(|cell| cell.count.permits).fold(0, u64::saturating_add)
            };
            let (level, _) = Missing::default().adjusted(lacked(key), lacked(key.of_refunds()));
            if is_chosen(&meter.gcra) && level < table.missing(&meter, key.digest, now) {
                RarePath::UnsentLevelCleared.mark();
                self.charge(&meter, key, Charge::replacing(level, now), now, stats);
            }
        }
    }
}

impl PeerLog {
    /// Returns whether the peer's levels are taking the place of this node's, or raise them by more than cells show.
    pub(in crate::gossip) fn is_load(&self) -> bool {
        self.comparison.is_some_and(|comparison| comparison.is_load)
    }
}
