//! The sizes of shares and of the reserve. They shrink with what a key has left.

use crate::bucket::CountKind;

/// The rules for the shares of one quota in one cluster.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sizes {
    /// At least 1.
    members: u64,
    /// The largest share of one member. At least 1, and `members * largest` is at most half of the burst.
    largest: u64,
    /// The last permits of a key, which no share may take.
    for_owner: u64,
}

impl Sizes {
    /// Returns `None` if the burst is too small for shares, or if no member has any.
    #[inline(always)]
    pub(super) fn new(members: u64, burst: u64, kind: CountKind) -> Option<Self> {
        let of_half = (burst / 2).checked_div(members)?;
        let largest = match kind {
            CountKind::Bucket => of_half,
            // A bucket pays back what a fault has added. A window does not, so it risks only half as much.
            CountKind::Window(_) | CountKind::Segment(_) => of_half.div_ceil(2),
        };
        let for_owner = match kind {
            // Such a key can stay at its limit. If shares lasted down to there, it would need recalls all the time.
            CountKind::Bucket | CountKind::Segment(_) => burst / 4,
            CountKind::Window(_) => 0,
        };
        (largest != 0).then_some(Self { members, largest, for_owner })
    }

    pub(super) fn largest(self) -> u64 {
        self.largest
    }

    /// A share of one permit cannot shrink. It keeps a constant reserve, which leaves more of a small quota local.
    #[inline(always)]
    fn can_shrink(self) -> bool {
        self.largest > 1
    }

    /// Returns the permits that a node's copy must keep if the node uses a share of this size, which is at most the
    /// largest. The shares of all members are then at most two thirds of these permits.
    #[inline(always)]
    pub(super) fn kept_beside(self, share: u64) -> u64 {
        debug_assert!(share <= self.largest);
        let shares = self.members * share;
        if self.can_shrink() { (shares + shares.div_ceil(2)).max(self.for_owner) } else { shares }
    }

    /// Returns the reserve of a key whose copy has lately fallen by `recent` permits.
    ///
    /// A member may lack all of these permits, so the shares can be `2 / 3 * (left + recent)`. That is at most `left` if
    /// `left >= 2 * recent`.
    #[inline(always)]
    pub(super) fn reserve(self, recent: u64) -> u64 {
        let all = self.members * self.largest;
        if self.can_shrink() { recent.saturating_mul(2).min(all) } else { all }
    }
}

#[cfg(test)]
mod tests {
    use crate::crdt::Digest;

    use super::*;

    fn kinds() -> [CountKind; 2] {
        [CountKind::Bucket, CountKind::Window(Digest::from_words(0, 0).window())]
    }

    #[test]
    fn quota_needs_two_permits_for_each_member() {
        for kind in kinds() {
            let largest = |(members, burst)| Sizes::new(members, burst, kind).map(Sizes::largest);
            assert_eq!([(0, 100), (10, 19), (10, 20)].map(largest), [None, None, Some(1)]);
        }
    }

    #[test]
    fn window_has_half_the_share_and_keeps_no_quarter_for_the_owner() {
        let sizes = kinds().map(|kind| Sizes::new(10, 1_000, kind).unwrap());
        assert_eq!(sizes.map(Sizes::largest), [50, 25]);
        assert_eq!(sizes.map(|sizes| sizes.kept_beside(1)), [250, 15]);
    }

    #[test]
    fn share_of_one_permit_keeps_one_for_each_member() {
        let sizes = Sizes::new(5, 10, CountKind::Bucket).unwrap();
        assert_eq!([sizes.kept_beside(1), sizes.reserve(0), sizes.reserve(9)], [5; 3]);
    }

    #[test]
    fn reserve_covers_the_shares_of_members_that_lack_the_recent_permits() {
        for (members, burst) in [(2, 4), (2, 9), (3, 60), (7, 45), (10, 100), (30, 200)] {
            for sizes in kinds().map(|kind| Sizes::new(members, burst, kind).unwrap()) {
                for recent in 0..=burst {
                    for left in sizes.reserve(recent)..=burst - recent {
                        let fits = |share: &u64| sizes.kept_beside(*share) <= left + recent;
                        let share = (1..=sizes.largest()).rfind(fits).unwrap_or(0);
                        assert!(members * share <= left, "{sizes:?}: {left} left after {recent}");
                    }
                }
            }
        }
    }
}
