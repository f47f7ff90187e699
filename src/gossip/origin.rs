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

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::{
    bucket::{Missing, Timestamp},
    crdt::ScopedDigest,
};

/// Identifies a snapshot. Later snapshots compare greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SnapshotId {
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
    /// Newest first, without duplicates. Only the first `len` entries count; the others have the default value.
    snapshots: [SnapshotId; Self::MAX_SNAPSHOTS],
    len: usize,
    /// The first history from which the snapshots have inherited levels; `None` without snapshots.
    pub first_history: Option<u64>,
    /// The time of the last refund; 0 if there was none.
    pub refunded_at: u64,
    /// The time of the last refund that the log may no longer have; 0 if there is none.
    pub forgotten_refund_at: u64,
}

impl Origin {
    /// The number of snapshots that an origin lists. Older ones count as included.
    pub const MAX_SNAPSHOTS: usize = 16;
    /// Snapshots that are at most this far apart count as saved at the same stop of a cluster.
    const SAME_STOP_MILLIS: u64 = 60_000;

    /// Returns the snapshots, newest first.
    pub fn snapshots(&self) -> &[SnapshotId] {
        &self.snapshots[..self.len]
    }

    /// Adds a snapshot, unless the list is full of newer ones.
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
        self.first_history = self.first_history.into_iter().chain(other.first_history).min();
        self.merge_refunds(other);
    }

    pub(super) fn merge_refunds(&mut self, other: &Self) {
        self.refunded_at = self.refunded_at.max(other.refunded_at);
        self.forgotten_refund_at = self.forgotten_refund_at.max(other.forgotten_refund_at);
    }

    /// Returns the snapshots that `other` lacks, newest first.
    fn beyond<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a SnapshotId> {
        self.snapshots().iter().filter(|id| other.place_for(id).is_some())
    }

    pub(super) fn includes(&self, other: &Self) -> bool {
        other.beyond(self).next().is_none()
    }

    /// Returns the time of the newest snapshot; 0 if there is none.
    pub(super) fn newest(&self) -> u64 {
        self.snapshots[0].saved_at
    }

    /// Returns whether a cluster with the origin `theirs` and the given history makes these snapshots obsolete.
    ///
    /// A wrong `true` loses counts, and a wrong `false` at worst undoes refunds. So histories are compared for equality,
    /// which no clock error can cause.
    pub(super) fn is_outdated_by(&self, theirs: &Self, history: u64, is_joining: bool) -> bool {
        let their_first = theirs.first_history.map_or(history, |first| first.min(history));
        if theirs.includes(self) || self.first_history.is_some_and(|first| first < their_first) {
            return false;
        }
        match self.beyond(theirs).filter(|id| id.history_from == history).last() {
            // The cluster has kept running since it saved a snapshot. Later ones come from lone restarts of this node.
            Some(own) => {
                let is_covered = |id: &SnapshotId| id >= own || id.saved_at <= theirs.newest();
                self.beyond(theirs).all(is_covered) && (is_joining || theirs.refunded_at != 0)
            }
            // The cluster has restored other snapshots, and cannot subtract its later refunds from these.
            None => {
                theirs.forgotten_refund_at > self.newest()
                    && theirs.len != 0
                    && self.newest() <= theirs.newest().saturating_add(Self::SAME_STOP_MILLIS)
            }
        }
    }

    /// Like [`Origin::is_outdated_by`], for a peer that has no history yet: its snapshots contain a later refund.
    pub(super) fn lacks_refunds_of(&self, theirs: &Self) -> bool {
        theirs.forgotten_refund_at <= theirs.newest() && self.is_outdated_by(theirs, u64::MAX, true)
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
    real_levels: Mutex<TimedLevels>,
}

/// Levels without unpublished permits, each with its time.
type TimedLevels = BTreeMap<ScopedDigest, (Missing, Timestamp)>;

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
    }

    /// Returns the levels of the keys whose buckets contain the surcharge of a reduced share.
    pub(crate) fn real_levels(&self) -> &Mutex<TimedLevels> {
        &self.0.real_levels
    }
}
