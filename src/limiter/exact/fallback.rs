//! The table of what a call answers if no member has decided on it. The table for Redis is in `stored::outcome`.

use crate::{
    gossip::{Fallback, Reply},
    rate_limiter::Op,
};

use super::OnTimeout;

impl OnTimeout {
    /// Returns how a node answers a call whose `reply` has no decision. It is public only for the simulator.
    #[doc(hidden)]
    #[must_use]
    pub fn fallback(self, op: Op, reply: Reply) -> Fallback {
        debug_assert!(!matches!(reply, Reply::Decided(_)));
        match (self, op) {
            // No member has performed the correction, and any node can.
            (_, Op::Charge | Op::Refund) if reply == Reply::NoOwner => Fallback::Perform,
            (Self::Fail, _) => Fallback::Fail,
            // A program may admit a request by a peek.
            (Self::Refuse, Op::Decide { .. } | Op::Peek) => Fallback::Refuse,
            // The engine withdraws the call from its owner.
            (Self::Decide, Op::Decide { .. } | Op::Peek) | (_, Op::Charge) => Fallback::Perform,
            // The owner may have made the refund, or will get it later. A local refund would then be a second one.
            (_, Op::Refund) => Fallback::Report,
        }
    }

    /// Returns the policy for a call that settles a reservation.
    pub(super) fn for_settlement(self, op: Op) -> Self {
        match (self, op) {
            // No caller sees the error and repeats the charge, so this node must count it.
            (Self::Fail, Op::Charge) => Self::Refuse,
            _ => self,
        }
    }
}
