//! The hand-over of sums after a change of the summers.
//!
//! Members learn of changes in different orders, so a level may reach a member that has a later summer for its key, or
//! that is leaving. Each holder therefore passes a level on until a summer has acknowledged it.
//!
//! Test: `sums_survive_the_replacement_of_all_nodes_at_once`.

use std::{collections::BTreeSet, time::Duration};

use crate::{
    bucket::Timestamp,
    crdt::{RunId, ScopedDigest},
    gossip::RarePath,
};

use super::{
    Publisher,
    link::{Link, Report},
    summer_among,
};

/// The sums that this node has yet to hand over.
#[derive(Debug, Default)]
pub(super) struct Moves {
    scan: Option<Scan>,
    /// The keys whose summer has not accepted their level.
    refused: BTreeSet<ScopedDigest>,
}

/// The search of the table for the keys that have moved away from this node.
#[derive(Debug)]
struct Scan {
    /// This node, and the members that have been summers ever since the last complete scan. Among these, it is the
    /// summer of each key that it may have summed.
    former: Vec<RunId>,
    /// The next group of the table.
    position: usize,
    due: Timestamp,
}

impl Moves {
    /// Each step of a scan reads this many groups of the table, which takes less than a millisecond.
    const GROUPS_PER_STEP: usize = 1_024;
    /// The most keys that wait for a silent summer. Further sums are lost, as if that summer had crashed.
    const MAX_REFUSED: usize = 16_384;

    pub(super) fn is_pending(&self) -> bool {
        self.scan.is_some() || !self.refused.is_empty()
    }

    pub(super) fn next_timeout(&self) -> Timestamp {
        self.scan.as_ref().map_or(Timestamp::MAX, |scan| scan.due)
    }
}

impl Publisher<'_> {
    /// Begins to hand over the sums whose keys have moved away from this node. `former` has the previous summers.
    pub(super) fn begin_moving_sums(&mut self, mut former: Vec<RunId>, now: Timestamp) {
        let sums = &mut self.state.sums;
        let own = self.core.config.run;
        if let Some(Scan { former: mut earlier, .. }) = sums.moves.scan.take() {
            earlier.retain(|run| *run == own || former.contains(run));
            former = earlier;
        }
        if now < sums.summer.has_sums_until && former.contains(&own) && !sums.summers.is_empty() {
            sums.moves.scan = Some(Scan { former, position: 0, due: now });
        }
    }

    /// Runs a step of the scan if one is due. It goes only as fast as the next summers acknowledge.
    pub(super) fn move_sums(&mut self, now: Timestamp) {
        let Some(Scan { former, mut position, .. }) = self.state.sums.moves.scan.take_if(|scan| scan.due <= now) else {
            return;
        };
        let end = position + Moves::GROUPS_PER_STEP;
        while position < end && !self.state.sums.links.values().any(Link::is_congested) {
            let Some(keys) = self.core.replica.table.keys_of(position) else { return };
            position += 1;
            for key in keys {
                if summer_among(&former, key.digest) == Some(self.core.config.run) {
                    self.hand_over(key, now);
                }
            }
        }
        let due = now.saturating_add(Duration::from_millis(1));
        self.state.sums.moves.scan = Some(Scan { former, position, due });
    }

    /// Offers the levels again that their summers have not accepted. Call this once for each flush.
    pub(in super::super) fn repeat_hand_overs(&mut self, now: Timestamp) {
        std::mem::take(&mut self.state.sums.moves.refused).into_iter().for_each(|key| self.hand_over(key, now));
    }

    /// Sends the level of a key to its summer, unless that is this node.
    pub(super) fn hand_over(&mut self, key: ScopedDigest, now: Timestamp) {
        let Some(summer) = self.state.sums.summer_of(key.digest).filter(|run| *run != self.core.config.run) else {
            return;
        };
        let is_summed = self.usage_of(key, now).is_some_and(|usage| usage.is_short_lived);
        let Some(entry) = is_summed.then(|| self.level_entry(key, now)).flatten() else { return };
        let sums = &mut self.state.sums;
        if sums.links.get(&summer).is_none_or(Link::accepts_levels) {
            RarePath::SumMoved.mark();
            self.queue_report(summer, Report { entry, at: now, fallback: None });
        } else if sums.moves.refused.len() < Moves::MAX_REFUSED {
            sums.moves.refused.insert(key);
        }
    }
}
