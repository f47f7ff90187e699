//! The runs that have ended. They hardly ever change, so two nodes that agree on them send only a hash.

use crate::{
    crdt::{DigestKey, RunId, Version},
    gossip::wire::HeldRun,
};

/// The ended runs of this node's log at the start of an exchange.
#[derive(Debug)]
pub(in crate::gossip) struct EndedRuns {
    /// Sorted by run id.
    runs: Vec<HeldRun>,
}

impl EndedRuns {
    /// Collects the ended runs of a version vector that is sorted by run id. Returns `None` if it has none.
    pub(in crate::gossip) fn of(
        held: impl Iterator<Item = HeldRun>,
        is_member: impl Fn(RunId) -> bool,
    ) -> Option<Self> {
        let runs: Vec<_> = held.filter(|held| held.version != Version::NONE && !is_member(held.run)).collect();
        (!runs.is_empty()).then_some(Self { runs })
    }

    /// Returns a hash that is the same on two nodes if neither can learn anything about these runs from the other.
    pub(in crate::gossip) fn check(&self) -> u64 {
        let hash = |held: &HeldRun| {
            let known = u64::from(held.started.is_some()) << 1 | u64::from(held.age_secs != u32::MAX);
            let words = [held.run.raw(), held.version.raw(), known].map(u64::to_le_bytes);
            DigestKey::PUBLIC.digest(words.as_flattened()).word()
        };
        self.runs.iter().map(hash).fold(0, u64::wrapping_add)
    }

    fn get(&self, run: RunId) -> Option<&HeldRun> {
        self.runs.binary_search_by_key(&run, |held| held.run).ok().map(|at| &self.runs[at])
    }

    /// Removes the runs that have not changed from a version vector, and returns `true`. Removes nothing if the vector
    /// lacks one of the runs by now, because the peer would add it again.
    pub(in crate::gossip) fn omit_from(&self, held: &mut Vec<HeldRun>) -> bool {
        let has_all = held.iter().filter(|held| self.get(held.run).is_some()).count() == self.runs.len();
        if has_all {
            held.retain(|held| self.get(held.run).is_none_or(|ended| ended.version != held.version));
        }
        has_all
    }

    /// Returns a peer's version vector with the runs that the peer has omitted. A later entry replaces an earlier one.
    pub(in crate::gossip) fn complete(&self, held: Vec<HeldRun>) -> Vec<HeldRun> {
        self.runs.iter().copied().chain(held).collect()
    }
}

#[cfg(test)]
mod tests;
