//! The decisions how a peer's record changes the count of one key, and whether that is a partial merge. Both are pure
//! functions; `records` collects the facts, and applies the outcome.
//!
//! Two sums lead to the level that reflects the updates of both nodes:
//!
//! - *This node's sum:* its level, plus the updates that it lacks. This needs a baseline for each of the peer's cells.
//! - *The peer's sum:* its level, plus the updates that the peer lacks. This needs all of the peer's cells of the key.
//!
//! Where a number is not known, each sum errs towards a fuller bucket. So the higher sum is usually the better one.

use crate::{bucket::Missing, gossip::wire::Fidelity};

use super::peer_log::UnknownOverlap;

/// All that determines the outcome for one key.
#[derive(Clone, Copy, Debug)]
pub(super) struct Facts {
    /// Whether the key's quota refills so slowly that errors last.
    pub(super) is_slow: bool,
    /// The peer's level; `None` if the peer does not know the scope.
    pub(super) level: Option<Missing>,
    pub(super) fidelity: Fidelity,
    pub(super) treatment: Treatment,
    /// Whether the peer's level may reflect cells that the peer does not have, through a snapshot.
    pub(super) may_overlap: bool,
    /// Whether the peer lacks updates, of any key, of which this node has no cells any more.
    pub(super) is_ahead: bool,
    /// Whether this node lacks updates, of any key, of which the peer has no cells any more.
    pub(super) is_behind: bool,
    /// Whether the record has permits in a cell for which this node has no baseline.
    pub(super) has_unsure_cells: bool,
    /// The admissions in this node's cells that the peer's level does not reflect.
    pub(super) lacked_admissions: Lacked,
    /// The same for refunds.
    pub(super) lacked_refunds: Lacked,
    /// This node's sum; `None` with a fast quota, whose merges are never partial.
    pub(super) local_sum: Option<Missing>,
    /// Whether members may be summing the key, and the peer's level is at most half of the burst.
    pub(super) is_quiet: bool,
    /// Whether this node's bucket may have summed permits.
    pub(super) may_have_sum: bool,
    /// Whether a delta without a baseline may have hidden refunds of the key from this node.
    pub(super) has_doubtful_refunds: bool,
    pub(super) has_joined: bool,
    /// Whether this node knows of a refund, of any key.
    pub(super) knows_refunds: bool,
    pub(super) unknown_overlap: Option<UnknownOverlap>,
}

/// The state of a key after its outcome was applied, which may have created its bucket.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct AfterMerge {
    /// Whether the key has a delta without a baseline that the peer lacks. A later exchange settles such a key.
    pub(super) awaits_record: bool,
    /// Whether the bucket has a quota that members can sum.
    pub(super) is_short_lived: bool,
    pub(super) may_have_sum: bool,
    /// Whether the key's window has ended, and the peer has evicted its count. The cells outlast it.
    pub(super) has_ended: bool,
}

/// What this node does with a peer's levels, unless the facts of a key speak against it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Treatment {
    /// Neither node's levels are known to be better.
    Combine,
    /// The peer's levels may be too high, mostly because they lack refunds whose cells this node has dropped.
    Skip,
    /// This node's levels may lack refunds whose cells the peer has dropped. The peer lacks only cells that this node
    /// still has.
    TakeIfAuthoritative,
    /// The same, and the peer has stated that its levels reflect all updates that it has received.
    Take,
    /// This node's levels come from a snapshot without a log, and the peer has later refunds.
    TakeInsteadOfSnapshot,
}

/// A number of permits that the peer lacks. The bounds differ if the peer may have had a cell, and dropped it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Lacked {
    pub(super) least: u64,
    pub(super) most: u64,
}

/// The peer's level, plus the admissions and minus the refunds that the peer lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Sum {
    pub(super) missing: Missing,
    /// The refunded permits that do not fit into the level.
    pub(super) credit: u64,
}

/// What a node does with the peer's level. Except with a replacement, it also applies the new permits in the cells.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// There is no level, or it would undo refunds.
    Ignore,
    /// The peer's sum is a lower bound. The node keeps the higher of both sums.
    Raise(Sum),
    /// The peer's sum is exact. So this node's sum may assume the most refunds: if that is too low, the peer's sum
    /// corrects it.
    Add(Sum),
    /// The peer's sum is exact, and this node's sum may be too high. The node takes the peer's.
    Replace(Sum),
    /// The node takes the peer's sum instead of the level from its snapshot.
    ReplaceSnapshot(Sum),
}

impl Lacked {
    fn is_exact(self) -> bool {
        self.least == self.most
    }
}

impl Treatment {
    /// Returns the treatment for one bucket. No log has summed permits, so even a peer that is ahead lacks them.
    pub(super) fn for_bucket(self, may_have_sum: bool) -> Self {
        if may_have_sum && matches!(self, Self::Take | Self::TakeIfAuthoritative) { Self::Combine } else { self }
    }
}

impl Facts {
    fn treatment_of_key(&self) -> Treatment {
        // The level of a quiet key may overtake reports that it includes, which the summer would then count twice.
        let needs_level = !self.has_joined || self.is_behind || self.has_doubtful_refunds;
        if self.is_quiet && !needs_level { Treatment::Skip } else { self.treatment.for_bucket(self.may_have_sum) }
    }

    /// Returns whether the record shows which of this node's cells the peer lacks. A cell that another record leaves
    /// out may be one that the peer has.
    fn has_all_cells(&self) -> bool {
        self.is_slow && self.fidelity != Fidelity::Partial && !self.may_overlap
    }

    /// Returns whether the peer's sum reflects each update of this node exactly once.
    fn is_sum_exact(&self) -> bool {
        self.has_all_cells() && !self.is_ahead && self.lacked_admissions.is_exact() && self.lacked_refunds.is_exact()
    }

    /// Returns whether both sums may lack permits for long, so that the higher one may be too low as well.
    fn may_lose_permits(&self) -> bool {
        let lacks_no_cell = self.lacked_admissions.most == 0 && self.lacked_refunds.most == 0;
        let is_theirs_whole = self.is_sum_exact() || (lacks_no_cell && !self.is_ahead);
        let is_own_whole = !self.is_behind && !self.has_unsure_cells;
        // A snapshot that is replaced has a warning of its own.
        let is_merged = self.level.is_some() && self.treatment_of_key() != Treatment::TakeInsteadOfSnapshot;
        self.is_slow && is_merged && !is_theirs_whole && !is_own_whole
    }

    /// Returns whether the outcome keeps the higher sum, although the lower one may include refunds of which no cells
    /// are left.
    fn may_undo_refunds(&self, outcome: Outcome) -> bool {
        let (Outcome::Raise(sum) | Outcome::Add(sum), Some(ours)) = (outcome, self.local_sum) else { return false };
        // The levels were read at different times, so their fractions differ.
        let ours = ours.permits();
        let theirs = sum.missing.permits();
        self.knows_refunds && ((self.is_behind && theirs < ours) || (self.is_ahead && ours < theirs))
    }

    /// Returns whether the peer's level differs from this node's sum, and no log tells which updates are in both.
    fn differs_without_a_log(&self) -> bool {
        let Some((ours, theirs)) = self.local_sum.zip(self.level) else { return false };
        let ours = ours.permits();
        let theirs = theirs.permits();
        self.unknown_overlap.is_some_and(|overlap| match overlap {
            UnknownOverlap::Snapshots => {
                self.treatment != Treatment::TakeInsteadOfSnapshot && ours != 0 && theirs != 0 && ours != theirs
            }
            // The peer has either had a refund, or has never had some of these updates.
            UnknownOverlap::ForgottenRuns => ours > theirs,
        })
    }
}

/// Returns whether the counts of a key could not be added up. Calls `after` only in doubt, which is rare.
pub(super) fn is_partial(facts: &Facts, outcome: Outcome, after: impl FnOnce() -> AfterMerge) -> bool {
    let sums_conflict = facts.differs_without_a_log() || facts.may_undo_refunds(outcome);
    if !sums_conflict && !facts.may_lose_permits() {
        return false;
    }
    let after = after();
    let is_settled_later = after.awaits_record && !sums_conflict && !facts.is_ahead;
    // The level of a summed key is only a lower bound, although no update is lost.
    let is_summed = after.may_have_sum || (after.is_short_lived && facts.fidelity == Fidelity::Partial);
    let has_diverged = facts.is_ahead && facts.is_behind;
    !is_settled_later && !after.has_ended && (has_diverged || !is_summed)
}

/// Returns what to do with the peer's level.
pub(super) fn classify(facts: &Facts) -> Outcome {
    let Facts { is_slow, fidelity, lacked_admissions, lacked_refunds, .. } = *facts;
    let treatment = facts.treatment_of_key();
    debug_assert!(lacked_admissions.least <= lacked_admissions.most, "{facts:?}");
    debug_assert!(lacked_refunds.least <= lacked_refunds.most, "{facts:?}");
    let Some(level) = facts.level else { return Outcome::Ignore };

    // A level that is skipped may be too high. This node's sum is right without it, unless a baseline is
    // missing. A fast quota needs no such care, because the error refills.
    if is_slow && treatment == Treatment::Skip && !facts.has_unsure_cells {
        return Outcome::Ignore;
    }

    // Admissions are added only if the peer certainly lacks them. Refunds are subtracted even in doubt, because the max
    // law would undo them.
    let admitted = if facts.has_all_cells() { lacked_admissions.least } else { 0 };

    // The peer's credit cancels the admissions that the peer lacks, and nothing else.
    let their_credit = if let Fidelity::WithCredit(permits) = fidelity { permits } else { 0 };
    let cancelled = admitted.min(their_credit);
    let (missing, surplus) = level.adjusted(admitted - cancelled, lacked_refunds.most);
    let sum = Sum { missing, credit: surplus.saturating_add(their_credit - cancelled) };

    let outcome = match treatment {
        Treatment::TakeInsteadOfSnapshot => Outcome::ReplaceSnapshot(sum),
        _ if !facts.is_sum_exact() => Outcome::Raise(sum),
        // A peer that has evicted or cut a bucket may be too low, so its level must be authoritative.
        Treatment::TakeIfAuthoritative if fidelity == Fidelity::Authoritative => Outcome::Replace(sum),
        Treatment::Take => Outcome::Replace(sum),
        Treatment::TakeIfAuthoritative | Treatment::Skip | Treatment::Combine => Outcome::Add(sum),
    };
    debug_assert!(missing <= level.adjusted(lacked_admissions.least, 0).0, "the sum invents permits: {facts:?}");
    debug_assert!(is_slow || !matches!(outcome, Outcome::Add(_) | Outcome::Replace(_)), "{facts:?}");
    outcome
}

#[cfg(test)]
mod tests;
