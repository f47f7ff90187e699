//! The smaller side of a partition, whose cells a full log drops last.
//!
//! Two sides can add up their counts if one of them still has all cells that the other one lacks. The larger side fills
//! a log first, so both sides keep the cells of the smaller one. That side then loads the levels of the larger side,
//! which needs the old cells as baselines.
//!
//! Test: `counts_add_up_while_the_cells_of_the_smaller_side_fit_into_a_log`.

use std::time::Duration;

use crate::{bucket::Timestamp, crdt::RunId, gossip::lineage::SPREADING};

/// Follows the latest partition. A node cannot tell a partition from a crash, so it treats both alike.
#[derive(Debug)]
pub(super) struct Sides {
    /// How long the cells of a partition need to reach all members after it has healed.
    spreading: Duration,
    /// When the last member of the partition became unreachable, and until when the smaller side is spared.
    partition: Option<(Timestamp, Timestamp)>,
}

impl Sides {
    /// Members that became unreachable further apart than this are not on one side. The earlier ones have crashed.
    const DETECTION: Duration = Duration::from_secs(60);

    pub(super) fn new(exchange_interval: Duration) -> Self {
        Self { spreading: exchange_interval.saturating_mul(SPREADING), partition: None }
    }

    /// Returns the runs to spare, if they have changed. `absent` has the unreachable members, and since when they are.
    pub(super) fn update(
        &mut self,
        present: impl Iterator<Item = RunId>,
        absent: &[(RunId, Timestamp)],
        now: Timestamp,
    ) -> Option<Vec<RunId>> {
        let latest = absent.iter().map(|(_, since)| *since).max();
        let known = self.partition.map(|(since, _)| since);
        let split = latest.max(known)?;
        let is_of_split = |since: Timestamp| split.saturating_since(since) <= Self::DETECTION;
        let other_side: Vec<RunId> =
            absent.iter().filter(|(_, since)| is_of_split(*since)).map(|(run, _)| *run).collect();
        if other_side.is_empty() {
            return self.partition.take_if(|(_, until)| *until <= now).map(|_| Vec::new());
        }
        self.partition = Some((split, now.saturating_add(self.spreading)));
        // The members return one by one, which must not change the choice. Both sides break a tie in the same way.
        let size = |side: &Vec<RunId>| (side.len(), side.iter().min().copied());
        (latest > known).then(|| std::cmp::min_by_key(present.collect(), other_side, size))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gossip::tests::{at, run};

    /// Calls `update` at the given second. Each absent member comes with the second since which it is unreachable.
    fn update(sides: &mut Sides, second: u64, present: &[u16], absent: &[(u16, u64)]) -> Option<Vec<u64>> {
        let absent: Vec<_> = absent.iter().map(|(node, since)| (run(*node), at(since * 1_000))).collect();
        let spared = sides.update(present.iter().copied().map(run), &absent, at(second * 1_000))?;
        Some(spared.into_iter().map(RunId::raw).collect())
    }

    fn sides() -> Sides {
        Sides::new(Duration::from_secs(1))
    }

    #[test]
    fn both_sides_choose_the_same_one() {
        assert_eq!(update(&mut sides(), 5, &[1, 2, 3], &[]), None);
        assert_eq!(update(&mut sides(), 5, &[1, 2], &[(3, 5)]), Some(vec![3]));
        assert_eq!(update(&mut sides(), 5, &[3], &[(1, 4), (2, 5)]), Some(vec![3]));
        assert_eq!(update(&mut sides(), 5, &[1, 4], &[(2, 5), (3, 5)]), Some(vec![1, 4]));
        assert_eq!(update(&mut sides(), 5, &[2, 3], &[(1, 5), (4, 5)]), Some(vec![1, 4]));
    }

    #[test]
    fn choice_follows_the_detection_and_outlasts_the_healing() {
        let sides = &mut sides();
        assert_eq!(update(sides, 5, &[2, 3, 4], &[(1, 5)]), Some(vec![1]));
        assert_eq!(update(sides, 9, &[4], &[(1, 5), (2, 8), (3, 9)]), Some(vec![4]));
        assert_eq!(update(sides, 100, &[2, 3, 4], &[(1, 5)]), None);
        assert_eq!(update(sides, 114, &[1, 2, 3, 4], &[]), None);
        assert_eq!(update(sides, 115, &[1, 2, 3, 4], &[]), Some(vec![]));
        assert_eq!(update(sides, 116, &[1, 2, 3, 4], &[]), None);
    }

    #[test]
    fn earlier_crashes_belong_to_no_side() {
        let sides = &mut sides();
        assert_eq!(update(sides, 5, &[3, 4, 5], &[(1, 5), (2, 5)]), Some(vec![1, 2]));
        assert_eq!(update(sides, 200, &[4, 5], &[(1, 5), (2, 5), (3, 200)]), Some(vec![3]));
    }
}
