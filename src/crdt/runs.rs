//! The state that the replica log keeps for each run (one life of a node).

use std::{
    collections::{BTreeMap, btree_map},
    num::NonZeroU32,
    ops::RangeFrom,
};

use crate::bucket::Timestamp;

use super::{Epoch, RunId, received::Received, version_index::VersionIndex};

/// A compact handle that cells store instead of the run id. Valid until the run is removed from the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RunSlot(NonZeroU32);

impl RunSlot {
    /// The slot of this node's own run.
    pub(super) const OWN: Self = Self(NonZeroU32::MIN);

    fn after(runs: usize) -> Option<Self> {
        u32::try_from(runs).ok().and_then(|runs| Self::OWN.0.checked_add(runs)).map(Self)
    }

    pub(super) fn raw(self) -> u32 {
        self.0.get()
    }
}

/// The state of one run in a log.
#[derive(Debug)]
pub(super) struct Run {
    pub(super) slot: RunSlot,
    /// The run's cells by version, with exactly one entry for each cell.
    pub(super) order: VersionIndex,
    pub(super) held: Received,
    /// When this node was last known to have all of the run's updates, or `None` if it never was.
    pub(super) in_sync: Option<Timestamp>,
    /// The highest epoch of any dropped or rejected cell. The log may lack cells up to and including this epoch.
    pub(super) dropped: Option<Epoch>,
}

impl Run {
    fn new(slot: RunSlot) -> Self {
        Self { slot, order: VersionIndex::default(), held: Received::default(), in_sync: None, dropped: None }
    }

    /// Returns `true` if any unknown cell of this epoch is certain to be newer than the last sync with the run. If the
    /// result is `false`, such a cell may be old, or this node may have dropped it before.
    pub(super) fn is_new(&self, epoch: Epoch) -> bool {
        self.in_sync.is_some() && self.dropped.is_none_or(|dropped| epoch > dropped)
    }

    pub(super) fn note_dropped(&mut self, epoch: Option<Epoch>) {
        self.dropped = self.dropped.max(epoch);
    }
}

/// All known runs, always including this node's own.
#[derive(Debug)]
pub(super) struct Runs {
    /// The runs are sorted by id, so that the order of data on the wire does not depend on a hash seed.
    by_id: BTreeMap<RunId, Run>,
    /// Reusable slots of removed runs. If this list is empty, the slots in use are contiguous.
    free: Vec<RunSlot>,
}

impl Runs {
    pub(super) fn new(own: RunId) -> Self {
        Self { by_id: BTreeMap::from([(own, Run::new(RunSlot::OWN))]), free: Vec::new() }
    }

    pub(super) fn len(&self) -> usize {
        self.by_id.len()
    }

    pub(super) fn get(&self, id: RunId) -> Option<&Run> {
        self.by_id.get(&id)
    }

    pub(super) fn get_mut(&mut self, id: RunId) -> Option<&mut Run> {
        self.by_id.get_mut(&id)
    }

    /// Looks up a run, adding it if necessary. Returns `None` if that would exceed `max` runs.
    pub(super) fn begin(&mut self, id: RunId, max: usize) -> Option<&mut Run> {
        let known = self.by_id.len();
        match self.by_id.entry(id) {
            btree_map::Entry::Occupied(run) => Some(run.into_mut()),
            btree_map::Entry::Vacant(_) if known >= max => None,
            btree_map::Entry::Vacant(vacant) => {
                let slot = self.free.pop().or_else(|| RunSlot::after(known))?;
                Some(vacant.insert(Run::new(slot)))
            }
        }
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = (RunId, &Run)> {
        self.by_id.iter().map(|(id, run)| (*id, run))
    }

    pub(super) fn first_in(&mut self, range: RangeFrom<RunId>) -> Option<(RunId, &mut Run)> {
        self.by_id.range_mut(range).next().map(|(id, run)| (*id, run))
    }

    /// Forgets the runs that `keep` rejects. These runs must not have any cells.
    pub(super) fn retain(&mut self, keep: impl Fn(RunId, &Run) -> bool) {
        let free = &mut self.free;
        self.by_id.retain(|id, run| {
            let stays = keep(*id, run);
            if !stays {
                debug_assert!(run.order.is_empty(), "{id:?} is forgotten but still has cells");
                free.push(run.slot);
            }
            stays
        });
    }
}
