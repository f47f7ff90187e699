//! The snapshots that a node's levels include, and how they compare with those of a peer.
//!
//! A node restores its snapshot before it knows any peer. When two nodes meet, their origins decide between two cases:
//!
//! - **Merge.** A node sends all its levels to a peer that lacks one of its snapshots, and the max law applies.
//! - **Replace.** If the peer's cluster has [outdated](Origin::is_outdated_by) a node's snapshots, the node sends no
//!   levels, and replaces its own with the peer's. The max law would undo the refunds since the snapshot.
//!
//! All times are in milliseconds since the Unix epoch. A *history* is one uninterrupted life of a cluster, identified
//! by [`Summary::history_from`](super::wire::Summary::history_from).

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// Identifies a restored snapshot. One that was restored later compares greater, so even an old file enters a full list.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SnapshotId {
    /// When a node restored the snapshot.
    pub restored_at: u64,
    /// When the snapshot was saved.
    pub saved_at: u64,
    /// The history in which it was saved.
    pub history_from: u64,
    /// Tells apart the snapshots that several nodes save in the same millisecond.
    pub checksum: u32,
}

/// The snapshots that a node's levels include, and the times of the refunds that another snapshot could undo.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Origin {
    /// Greatest first, without duplicates. Only the first `len` entries count; the others have the default value.
    snapshots: [SnapshotId; Self::MAX_SNAPSHOTS],
    len: usize,
    /// The time of the last refund; 0 if there was none.
    pub refunded_at: u64,
    /// The time of the last refund that the log may no longer have; 0 if there is none.
    pub forgotten_refund_at: u64,
}

impl Origin {
    /// The number of snapshots that an origin lists. Those that were restored earlier count as included.
    pub const MAX_SNAPSHOTS: usize = 16;
    /// How far apart the last saves of nodes that stop together, or the wall clocks of two nodes, usually are at most.
    const SKEW_MILLIS: u64 = 3_000;

    /// Returns the snapshots, last restored first.
    pub fn snapshots(&self) -> &[SnapshotId] {
        &self.snapshots[..self.len]
    }

    /// Adds a snapshot, unless the list is full of later ones.
    pub fn add(&mut self, id: SnapshotId) {
        if let Some(at) = self.place_for(&id) {
            self.snapshots.copy_within(at..Self::MAX_SNAPSHOTS - 1, at + 1);
            self.snapshots[at] = id;
            self.len = (self.len + 1).min(Self::MAX_SNAPSHOTS);
        }
    }

    fn place_for(&self, id: &SnapshotId) -> Option<usize> {
        self.snapshots().binary_search_by(|listed| id.cmp(listed)).err().filter(|at| *at < Self::MAX_SNAPSHOTS)
    }

    /// Adds the origin of levels that were merged completely.
    pub fn merge(&mut self, other: &Self) {
        other.snapshots().iter().for_each(|id| self.add(*id));
        self.merge_refunds(other);
    }

    /// Returns the origin of a node that restores a snapshot with this origin. `id` is `None` if the snapshot has no
    /// other counts than those that its node had restored.
    pub(crate) fn restored(&self, id: Option<SnapshotId>, now: u64) -> Self {
        let mut origin =
            Self { refunded_at: self.refunded_at, forgotten_refund_at: self.refunded_at, ..Self::default() };
        let rank = |id: &SnapshotId| (id.saved_at, *id);
        let restored_at = now.max(self.snapshots[0].restored_at.saturating_add(1));
        let last = id.or_else(|| self.snapshots().iter().copied().max_by_key(rank));
        last.into_iter().for_each(|id| origin.add(SnapshotId { restored_at: restored_at.max(id.saved_at), ..id }));
        // One snapshot for each earlier history is enough to tell how much of it the levels include.
        for id in self.snapshots().iter().filter(|id| last.is_some_and(|last| last.history_from != id.history_from)) {
            if !self.snapshots().iter().any(|other| other.history_from == id.history_from && rank(other) > rank(id)) {
                origin.add(*id);
            }
        }
        origin
    }

    pub(super) fn merge_refunds(&mut self, other: &Self) {
        self.refunded_at = self.refunded_at.max(other.refunded_at);
        self.forgotten_refund_at = self.forgotten_refund_at.max(other.forgotten_refund_at);
    }

    /// Returns the snapshots that `other` lacks.
    fn beyond<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a SnapshotId> {
        self.snapshots().iter().filter(|id| other.place_for(id).is_some())
    }

    pub(super) fn includes(&self, other: &Self) -> bool {
        other.beyond(self).next().is_none()
    }

    /// Returns the time of the newest snapshot; 0 if there is none.
    pub(super) fn newest(&self) -> u64 {
        self.snapshots().iter().map(|id| id.saved_at).max().unwrap_or_default()
    }

    /// Returns whether a cluster with the origin `theirs` and the given history makes these snapshots obsolete.
    ///
    /// That needs a later refund, and the cluster must have followed the history of each snapshot up to its save. If
    /// the cluster `has_run_long`, it may lack the last moments of that history.
    ///
    /// A wrong `true` loses counts, and a wrong `false` at worst undoes refunds. So histories are compared for equality,
    /// which no clock error can cause.
    pub(super) fn is_outdated_by(&self, theirs: &Self, history: u64, has_run_long: bool) -> bool {
        let slack = if has_run_long { Self::SKEW_MILLIS } else { 0 };
        let is_covered = |id: &SnapshotId| {
            let covers = |of: &SnapshotId| {
                of.history_from == id.history_from && of.saved_at.saturating_add(slack) >= id.saved_at
            };
            id.history_from == history || theirs.snapshots().iter().any(covers)
        };
        let misses_refund = |id: &SnapshotId| {
            if id.history_from == history {
                theirs.refunded_at != 0 && theirs.refunded_at.saturating_add(Self::SKEW_MILLIS) > id.saved_at
            } else {
                // The cluster subtracts the refunds that its log still has.
                theirs.forgotten_refund_at > id.saved_at
            }
        };
        self.beyond(theirs).all(is_covered)
            && self.beyond(theirs).max_by_key(|id| id.saved_at).is_some_and(misses_refund)
    }

    /// Like [`Origin::is_outdated_by`], for a peer that has no history yet: its snapshots contain a later refund.
    pub(super) fn lacks_refunds_of(&self, theirs: &Self) -> bool {
        self.newest() < theirs.forgotten_refund_at
            && theirs.forgotten_refund_at <= theirs.newest()
            && self.is_outdated_by(theirs, u64::MAX, false)
    }

    /// Returns whether the cells of a history can be added to these snapshots: the snapshots reflect none of the cells,
    /// and no refund is missing from the cells.
    pub(super) fn precedes(&self, theirs: &Self, history: u64) -> bool {
        theirs.forgotten_refund_at < history
            && self.beyond(theirs).all(|id| id.saved_at < history && id.history_from != history)
    }
}

/// The part of an engine's state that a snapshot needs besides the table. Clones share it, so that another thread can
/// save a snapshot, even after the engine has stopped.
#[derive(Clone, Debug, Default)]
pub struct SnapshotState(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    /// The origin, and the current history.
    origin: Mutex<(Origin, u64)>,
    /// Whether an engine has published or merged a count. It guards no data, so `Relaxed` is enough.
    has_changed: AtomicBool,
    has_engine: AtomicBool,
}

impl SnapshotState {
    /// Returns the origin of the node's levels.
    pub fn origin(&self) -> Origin {
        self.0.origin.lock().0
    }

    pub(crate) fn change_origin(&self, change: impl FnOnce(&mut Origin)) {
        change(&mut self.0.origin.lock().0);
    }

    /// Returns the node's history. While the node is joining, this is the time of its own start.
    pub(crate) fn history_from(&self) -> u64 {
        self.0.origin.lock().1
    }

    pub(super) fn set_history_from(&self, millis: u64) {
        self.0.origin.lock().1 = millis;
        self.0.has_engine.store(true, Relaxed);
    }

    pub(super) fn note_change(&self) {
        self.0.has_changed.store(true, Relaxed);
    }

    /// Returns whether an engine has published or merged a count since the start. Without an engine, that is unknown.
    pub(crate) fn has_changed(&self) -> bool {
        self.0.has_changed.load(Relaxed) || !self.0.has_engine.load(Relaxed)
    }
}
