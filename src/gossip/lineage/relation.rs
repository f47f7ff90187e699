//! The rule that decides whose levels are better. The sender of an exchange, its receiver and a restore all use it.
//!
//! Two nodes can add up their counts by the cells that the other one lacks. But a log drops and restarts cells, and
//! forgets runs, while their permits stay in the levels. Such updates are *hidden*: only the levels can pass them on. A
//! node is *ahead* of a peer if it hides an update that the peer lacks.

use std::collections::BTreeMap;

use crate::{
    crdt::{RunId, Version},
    gossip::{origin::Origin, wire::Starts},
};

/// The updates that the levels of one node contain.
#[derive(Clone, Debug, Default)]
pub(in crate::gossip) struct Contents {
    pub(in crate::gossip) runs: BTreeMap<RunId, RunContents>,
    /// The starts of the runs that the levels may contain, although they are not listed.
    pub(in crate::gossip) forgotten: Option<Starts>,
    /// The snapshots without a log that the levels contain.
    pub(in crate::gossip) origin: Origin,
}

/// The updates of one run that the levels contain.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::gossip) struct RunContents {
    /// When the run has started, if that is known.
    pub(in crate::gossip) started: Option<u64>,
    /// The levels contain the updates up to this version. `None` if the log does not show how far they go.
    pub(in crate::gossip) version: Option<Version>,
    /// The highest hidden version.
    pub(in crate::gossip) floor: Version,
}

/// How the levels of this node compare with those of a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::gossip) enum Relation {
    /// Cells bring both nodes up to date.
    Same,
    /// The peer needs this node's levels. This node needs only the peer's cells.
    Ahead,
    /// This node needs the peer's levels. The peer needs only this node's cells.
    Behind,
    /// Each node hides updates that the other one lacks, so their counts cannot be added up.
    Diverged,
    /// No log shows which updates are in the levels of both nodes.
    Unknown,
}

impl Relation {
    pub(in crate::gossip) fn of(is_ahead: bool, is_behind: bool) -> Self {
        match (is_ahead, is_behind) {
            (false, false) => Self::Same,
            (true, false) => Self::Ahead,
            (false, true) => Self::Behind,
            (true, true) => Self::Diverged,
        }
    }

    /// Returns whether this node hides an update that the peer lacks.
    pub(in crate::gossip) fn is_ahead(self) -> bool {
        matches!(self, Self::Ahead | Self::Diverged)
    }

    /// Returns whether the peer hides an update that this node lacks.
    pub(in crate::gossip) fn is_behind(self) -> bool {
        matches!(self, Self::Behind | Self::Diverged)
    }
}

/// Returns how `ours` compares with `theirs`.
pub(in crate::gossip) fn relate(ours: &Contents, theirs: &Contents) -> Relation {
    let has_same_origin = ours.origin.includes(&theirs.origin) && theirs.origin.includes(&ours.origin);
    if !has_same_origin && !ours.follows(&theirs.origin) && !theirs.follows(&ours.origin) {
        return Relation::Unknown;
    }
    Relation::of(ours.hides_from(theirs), theirs.hides_from(ours))
}

/// Returns whether a run that a log does not list may be one that it has forgotten.
pub(in crate::gossip) fn may_be_forgotten(started: u64, forgotten: Option<Starts>) -> bool {
    forgotten.is_some_and(|Starts { first, last }| (first..=last).contains(&started))
}

impl Contents {
    /// Returns whether these levels hide an update that `other` certainly lacks.
    fn hides_from(&self, other: &Self) -> bool {
        let is_lacked = |(run, of): (&RunId, &RunContents)| {
            other.version_of(*run, of.started).is_some_and(|version| version < of.floor)
        };
        self.runs.iter().any(is_lacked)
            || self.forgotten.is_some_and(|forgotten| other.has_no_run_of(forgotten))
            || !other.origin.includes(&self.origin)
    }

    /// Returns the version up to which the levels contain a run, if that is known.
    fn version_of(&self, run: RunId, started: Option<u64>) -> Option<Version> {
        match self.runs.get(&run) {
            Some(listed) => listed.version,
            None => started.filter(|started| !may_be_forgotten(*started, self.forgotten)).map(|_| Version::NONE),
        }
    }

    /// Returns whether the levels certainly contain no run that has started in this range.
    fn has_no_run_of(&self, starts: Starts) -> bool {
        let is_outside = |run: &RunContents| {
            run.version == Some(Version::NONE) || run.started.is_some_and(|at| !may_be_forgotten(at, Some(starts)))
        };
        self.forgotten.is_none_or(|own| own.last < starts.first || starts.last < own.first)
            && self.runs.values().all(is_outside)
    }

    /// Returns whether all of these updates are from runs that began after the snapshots of `origin`, so that no update
    /// is in both.
    fn follows(&self, origin: &Origin) -> bool {
        let is_later = |run: &RunContents| run.version == Some(Version::NONE) || run.started > Some(origin.newest());
        self.origin.snapshots().is_empty() && self.forgotten.is_none() && self.runs.values().all(is_later)
    }
}

#[cfg(test)]
mod tests;
