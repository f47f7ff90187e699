//! What a request needs before its owner may perform it.

use crate::{gossip::wire::OwnerRequest, rate_limiter::Op};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shares {
    /// The owner knows every admission: the key has no shares, or a recall or a low count has closed them.
    Closed,
    /// A recall waits for answers.
    Closing,
    Open(Fit),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fit {
    /// The key's whole [`Demand`] leaves the reserve.
    AboveReserve,
    InReserve,
    /// The copy refuses the request.
    BeyondLimit,
}

/// What the requests that arrive together do to one key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Demand {
    /// The permits that they may consume.
    pub(crate) permits: u64,
    has_refund: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    Nothing,
    RunningRecall,
    NewRecall,
}

impl Demand {
    /// Adds up those of `all` requests that concern the key of `request`.
    pub(crate) fn of(request: &OwnerRequest, all: &[OwnerRequest]) -> Self {
        let mut demand = Self::default();
        // The segments of a sliding window differ only in the other word.
        for other in all.iter().filter(|other| other.digest.word() == request.digest.word()) {
            match other.op {
                Op::Decide { .. } | Op::Charge => demand.permits = demand.permits.saturating_add(other.permits),
                Op::Refund => demand.has_refund = true,
                Op::Peek => {}
            }
        }
        demand
    }
}

/// Returns whether a request may have to wait for a recall. A peek consumes nothing. A refund other than a reset must not
/// wait, because its withdrawal would lose it.
pub(crate) fn needs_all_admissions(request: &OwnerRequest) -> bool {
    match request.op {
        Op::Decide { .. } | Op::Charge => true,
        Op::Refund => request.is_reset(),
        Op::Peek => false,
    }
}

/// Returns what a request in a mostly local scope must wait for.
pub(crate) fn classify(request: &OwnerRequest, demand: Demand, shares: Shares) -> Need {
    match shares {
        _ if !needs_all_admissions(request) => Need::Nothing,
        Shares::Closed => Need::Nothing,
        // A later request must not take the permits of those that wait.
        Shares::Closing => Need::RunningRecall,
        // A reset must find the permits of all shares, wherever the count is.
        Shares::Open(_) if request.is_reset() => Need::NewRecall,
        Shares::Open(_) if request.permits == 0 => Need::Nothing,
        Shares::Open(Fit::InReserve) => Need::NewRecall,
        // The refund may let the request pass.
        Shares::Open(Fit::BeyondLimit) if demand.has_refund => Need::NewRecall,
        // The permits of the shares would not change the decision.
        Shares::Open(Fit::AboveReserve | Fit::BeyondLimit) => Need::Nothing,
    }
}

#[cfg(test)]
mod tests {
    use crate::{
        bucket::RESET_PERMITS,
        crdt::{Digest, ScopeId},
    };

    use super::{Fit::*, Need::*, Shares::*, *};

    const DECIDE: Op = Op::Decide { keep: 0 };

    fn request(op: Op, permits: u64) -> OwnerRequest {
        OwnerRequest {
            scope: ScopeId::of(""),
            digest: Digest::from_words(1, 1),
            op,
            permits,
            is_turn: false,
            is_settlement: false,
            limit: 9,
        }
    }

    #[test]
    fn each_case_has_its_need() {
        let shares = [Closed, Closing, Open(AboveReserve), Open(InReserve), Open(BeyondLimit)];
        let cases = [
            (DECIDE, 1, false, [Nothing, RunningRecall, Nothing, NewRecall, Nothing]),
            (DECIDE, 1, true, [Nothing, RunningRecall, Nothing, NewRecall, NewRecall]),
            (DECIDE, 0, true, [Nothing, RunningRecall, Nothing, Nothing, Nothing]),
            (Op::Charge, 1, false, [Nothing, RunningRecall, Nothing, NewRecall, Nothing]),
            (Op::Refund, RESET_PERMITS, true, [Nothing, RunningRecall, NewRecall, NewRecall, NewRecall]),
            (Op::Refund, 1, true, [Nothing; 5]),
            (Op::Peek, 1, false, [Nothing; 5]),
        ];
        for (op, permits, has_refund, expected) in cases {
            let needs = shares.map(|shares| classify(&request(op, permits), Demand { permits, has_refund }, shares));
            assert_eq!(needs, expected, "{op:?} of {permits}, refund: {has_refund}");
        }
    }

    #[test]
    fn demand_includes_other_segments_but_no_other_keys() {
        let other_segment = OwnerRequest { digest: Digest::from_words(1, 2), ..request(Op::Charge, 20) };
        let other_key = OwnerRequest { digest: Digest::from_words(2, 1), ..request(Op::Refund, 300) };
        let all = [request(DECIDE, 1), request(Op::Peek, 4_000), other_segment, other_key];
        assert_eq!(Demand::of(&all[0], &all), Demand { permits: 21, has_refund: false });
        assert_eq!(Demand::of(&other_key, &all), Demand { permits: 0, has_refund: true });
    }
}
