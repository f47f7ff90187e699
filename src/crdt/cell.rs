//! Cells, and the two forms in which nodes send cells to each other: deltas and records.
//!
//! If an update arrives twice, only the rise of its cell is charged. Test: `known_permits_are_not_counted_again`.

use std::{fmt, time::Duration};

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use smallvec::SmallVec;

use crate::bucket::{Missing, Timestamp};

use super::{Digest, ScopeId, ScopedDigest};

/// A random id for one run of a node. A run ends when the process exits or its gossip task panics.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RunId(u64);

impl RunId {
    /// Creates an id from its wire form.
    pub const fn from_raw(raw: u64) -> Self {
        Self(raw)
    }

    /// Returns the wire form.
    pub const fn raw(self) -> u64 {
        self.0
    }
}

impl fmt::Debug for RunId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Display for RunId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// An id is always encoded in eight bytes, because a random number would be longer as a varint.
impl Serialize for RunId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.raw().to_le_bytes().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for RunId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        <[u8; 8]>::deserialize(deserializer).map(|bytes| Self::from_raw(u64::from_le_bytes(bytes)))
    }
}

/// The sequence number of a published update, starting at 1 for each run. The cells of a run are sorted by version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Version(u64);

impl Version {
    /// The initial version, before the first update is published.
    pub const NONE: Self = Self(0);

    /// Creates a version from its wire form.
    pub const fn from_raw(raw: u64) -> Self {
        Self(raw)
    }

    /// Returns the wire form.
    pub const fn raw(self) -> u64 {
        self.0
    }

    /// Returns the version after `count` more updates, or `None` if that version would overflow.
    #[must_use]
    pub fn checked_add(self, count: u64) -> Option<Self> {
        self.0.checked_add(count).map(Self)
    }

    /// Returns the next version. No run lives long enough to publish 2^64 times.
    #[must_use]
    pub(super) fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

/// The generation of a cell. When a node restarts its count for a key at 0, the cell gets a higher epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Epoch(u32);

impl Epoch {
    /// Creates an epoch from its wire form.
    pub const fn from_raw(raw: u32) -> Self {
        Self(raw)
    }

    /// Returns the wire form.
    pub const fn raw(self) -> u32 {
        self.0
    }

    #[must_use]
    pub(super) fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

/// The value of a cell: permits admitted since its epoch began.
///
/// Counts are ordered by epoch first, then by permits. The merge of two counts is the greater of them. So merging is
/// idempotent, commutative and associative.
///
/// A later epoch wins even if it has fewer permits. Otherwise, after a count restarts at 0, peers would ignore the
/// count until it exceeded its old value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Count {
    /// The epoch of the cell.
    pub epoch: Epoch,
    /// Permits admitted in this epoch.
    pub permits: u64,
}

impl Count {
    /// Returns the merge of two counts of one cell: the greater one.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        self.max(other)
    }
}

/// One entry of a key's G-Counter: the latest known number of permits that one run has admitted for the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cell {
    /// The run that admitted these permits. Only this run adds permits to the count.
    pub run: RunId,
    /// The highest count that this node knows.
    pub count: Count,
    /// The sequence number of the update in which the run published `count`.
    pub version: Version,
    /// The time at which the run published `count`, estimated on this node's clock.
    pub published_at: Timestamp,
}

/// An update that a node publishes after it has admitted or refunded permits for a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delta {
    /// The key's scope.
    pub scope: ScopeId,
    /// The key.
    pub digest: Digest,
    /// The epoch of the cell.
    pub epoch: Epoch,
    /// The cell's permits before the update. This is 0 if the update begins a new epoch.
    pub from: u64,
    /// The cell's permits after the update. Never less than `from`.
    pub to: u64,
    /// The cell's version after the update.
    pub version: Version,
}

impl Delta {
    /// Returns the key whose permits this delta reports.
    pub fn key(&self) -> ScopedDigest {
        ScopedDigest { scope: self.scope, digest: self.digest }
    }
}

/// The cells of one run that a node has dropped, or has never received although its buckets reflect them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dropped {
    /// The run that published the cells.
    pub run: RunId,
    /// No such cell has a higher epoch.
    pub epoch: Epoch,
    /// A peer that is behind this version cannot catch up by cells.
    pub version: Version,
}

/// The permits in a received update that this node did not know about yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NewPermits {
    /// Permits that the sender consumed shortly before it sent this update.
    pub recent: u64,
    /// Permits from earlier deltas that never arrived, inferred from a jump in the count.
    pub missed: u64,
    /// Maximum age of the `missed` permits: the time since this node's copy of the cell was last up to date.
    pub gap: Duration,
}

impl NewPermits {
    /// Returns how many of the new permits to charge to a bucket that refills in `refill_time`.
    ///
    /// `recent` permits are always charged. `missed` permits are skipped if they may be older than the refill time: the
    /// bucket may have regained them, so a charge could cause wrong refusals. The next anti-entropy record corrects the
    /// bucket instead. See "The two laws" in `docs/internals/proofs.md`.
    // Test: `missed_permits_older_than_the_refill_time_are_not_charged`.
    pub fn charge(&self, refill_time: Duration) -> u64 {
        let missed = if self.gap <= refill_time { self.missed } else { 0 };
        self.recent.saturating_add(missed)
    }

    /// Returns the number of missed permits that may be too old to charge.
    pub fn uncharged(&self, refill_time: Duration) -> u64 {
        if self.gap <= refill_time { 0 } else { self.missed }
    }
}

/// One cell in a [`KeyRecord`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RunCell {
    /// The run that the cell belongs to.
    pub run: RunId,
    /// The cell's count.
    pub count: Count,
    /// The cell's version.
    pub version: Version,
    /// Seconds since the cell was published, rounded up. The receiver backdates its copy by this amount, so that
    /// forwarding a cell does not delay its expiry.
    pub age_secs: u32,
}

/// What anti-entropy sends for one key: the cells that the receiver may lack, and the sender's bucket state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRecord {
    /// The key's scope.
    pub scope: ScopeId,
    /// The key.
    pub digest: Digest,
    /// How many permits are missing from the sender's bucket, excluding unpublished ones. `None` if the sender does not
    /// know the scope, or if this record is about refunds.
    pub missing: Option<Missing>,
    /// The cells.
    pub cells: SmallVec<RunCell, 2>,
}

impl KeyRecord {
    /// Returns the key of this record.
    pub fn key(&self) -> ScopedDigest {
        ScopedDigest { scope: self.scope, digest: self.digest }
    }
}
