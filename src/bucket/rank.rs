//! The rule that chooses which of several limits an answer describes.
//!
//! `check_all` puts an exceeded soft limit before the admissions, and the middleware only breaks ties. The server has
//! two more rules: `Verdict::strictest` chooses among the limits of a descriptor, and `envoy.rs` among the descriptors.

use std::{cmp::Reverse, time::Duration};

use super::Decision;

/// The place of one limit's decision among the decisions on a request. An answer describes the lowest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Rank {
    /// A request that can never pass has the longest wait.
    Refused {
        wait: Reverse<Duration>,
    },
    Admitted {
        remaining: u64,
    },
    /// A soft limit refuses no later request, however few permits remain.
    Soft,
    Exempt,
}

impl Rank {
    /// Returns the rank of a decision. Only its limit knows whether it `is_soft`, until the quota is exceeded.
    #[inline]
    pub(crate) fn new(decision: &Decision, is_soft: bool) -> Self {
        if !decision.allowed {
            Self::Refused { wait: Reverse(decision.retry_after.unwrap_or(Duration::MAX)) }
        } else if decision.exempt {
            Self::Exempt
        } else if is_soft || decision.shadowed {
            Self::Soft
        } else {
            Self::Admitted { remaining: decision.remaining }
        }
    }
}
