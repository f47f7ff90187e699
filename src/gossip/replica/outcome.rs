//! The decision how a peer's record changes the count of one key. It is a pure function; `records` collects the facts,
//! and applies the outcome.
//!
//! Two sums lead to the level that reflects the updates of both nodes:
//!
//! - *This node's sum:* its level, plus the updates that it lacks. This needs a baseline for each of the peer's cells.
//! - *The peer's sum:* its level, plus the updates that the peer lacks. This needs all of the peer's cells of the key.
//!
//! Where a number is not known, each sum errs towards a fuller bucket. So the higher sum is usually the better one.

use crate::{bucket::Missing, gossip::wire::Fidelity};

/// All that determines the outcome for one key.
#[derive(Clone, Copy, Debug)]
pub(super) struct Facts {
    /// Whether the key's quota refills so slowly that errors last.
    pub(super) is_slow: bool,
    /// The peer's level; `None` if the peer does not know the scope.
    pub(super) level: Option<Missing>,
    pub(super) fidelity: Fidelity,
    pub(super) standing: Standing,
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
}

/// How the peer's levels compare with those of this node, apart from the cells that both logs still have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    /// Neither node's levels are known to be better.
    Equal,
    /// The peer's levels may be too high, mostly because they lack refunds whose cells this node has dropped.
    Behind,
    /// This node's levels may lack refunds whose cells the peer has dropped. The peer lacks only cells that this node
    /// still has.
    Ahead,
    /// Like `Ahead`, and the peer has stated that its levels reflect all updates that it has received.
    AheadWithAllCounts,
    /// This node's levels come from a snapshot without a log, and the peer has later refunds.
    OutdatesSnapshot,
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

impl Facts {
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
    pub(super) fn may_lose_permits(&self) -> bool {
        let lacks_no_cell = self.lacked_admissions.most == 0 && self.lacked_refunds.most == 0;
        let is_theirs_whole = self.is_sum_exact() || (lacks_no_cell && !self.is_ahead);
        let is_own_whole = !self.is_behind && !self.has_unsure_cells;
        // A snapshot that is replaced has a warning of its own.
        let is_merged = self.level.is_some() && self.standing != Standing::OutdatesSnapshot;
        self.is_slow && is_merged && !is_theirs_whole && !is_own_whole
    }

    /// Returns whether the outcome keeps the higher sum, although the lower one may include refunds of which no cells
    /// are left. `own_sum` returns this node's sum.
    pub(super) fn may_undo_refunds(&self, outcome: Outcome, own_sum: impl FnOnce() -> Missing) -> bool {
        let (Outcome::Raise(sum) | Outcome::Add(sum)) = outcome else { return false };
        if !self.is_slow || !(self.is_ahead || self.is_behind) {
            return false;
        }
        // The levels were read at different times, so their fractions differ.
        let (own, theirs) = (own_sum().permits(), sum.missing.permits());
        (self.is_behind && theirs < own) || (self.is_ahead && own < theirs)
    }
}

/// Returns what to do with the peer's level.
pub(super) fn classify(facts: &Facts) -> Outcome {
    let Facts { is_slow, fidelity, standing, lacked_admissions, lacked_refunds, .. } = *facts;
    debug_assert!(lacked_admissions.least <= lacked_admissions.most, "{facts:?}");
    debug_assert!(lacked_refunds.least <= lacked_refunds.most, "{facts:?}");
    let Some(level) = facts.level else { return Outcome::Ignore };

    // The level of a peer that is behind may be too high. This node's sum is right without it, unless a baseline is
    // missing. A fast quota needs no such care, because the error refills.
    if is_slow && standing == Standing::Behind && !facts.has_unsure_cells {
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

    let outcome = match standing {
        Standing::OutdatesSnapshot => Outcome::ReplaceSnapshot(sum),
        _ if !facts.is_sum_exact() => Outcome::Raise(sum),
        // A peer that has evicted or cut a bucket may be too low, so its level must be authoritative.
        Standing::Ahead if fidelity == Fidelity::Authoritative => Outcome::Replace(sum),
        Standing::AheadWithAllCounts => Outcome::Replace(sum),
        Standing::Ahead | Standing::Behind | Standing::Equal => Outcome::Add(sum),
    };
    debug_assert!(missing <= level.adjusted(lacked_admissions.least, 0).0, "the sum invents permits: {facts:?}");
    debug_assert!(is_slow || !matches!(outcome, Outcome::Add(_) | Outcome::Replace(_)), "{facts:?}");
    outcome
}

#[cfg(test)]
mod tests;
