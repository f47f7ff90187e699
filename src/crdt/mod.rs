//! Replicated counters of admitted permits. A node uses them to work out which permits in an update it has not seen
//! before.
//!
//! A key's consumption is a G-Counter (Shapiro et al., "A comprehensive study of Convergent and Commutative Replicated
//! Data Types", 2011). Each [run](RunId) of a node has one [`Cell`] per key, which only that run increments. Merging
//! two copies of a cell keeps the higher count. The [`ReplicaLog`] stores each run's cells in [version](Version) order,
//! so that it can quickly find all changes since a given version.
//!
//! Cells only carry recent updates. The log drops them when they are old or when it is full, and the buckets hold the
//! long-term state.
//!
//! This module only detects new permits. [`Gcra::charge`](crate::bucket::Gcra::charge) and
//! [`Gcra::raise`](crate::bucket::Gcra::raise) apply them to a bucket.

mod arena;
mod cell;
mod cells;
mod diff;
mod digest;
mod eviction;
mod log;
mod received;
pub(crate) mod ring;
mod runs;
mod saved;
mod version_index;

#[cfg(test)]
mod tests;

pub use cell::{Cell, Count, Delta, Dropped, Epoch, KeyRecord, NewPermits, RunCell, RunId, Version};
pub use diff::Diff;
pub use digest::{Digest, DigestKey, KeyHasher, Salt, ScopeId, ScopedDigest};
pub use eviction::Swept;
pub use log::{LogLimits, ReplicaLog};
pub use saved::SavedRun;
