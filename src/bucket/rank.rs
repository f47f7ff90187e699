//! The rule that chooses which of several limits an answer describes.
//!
//! `check_all` puts an exceeded soft limit before the admissions, and the middleware only breaks ties. The server has
//! two more rules: `Verdict::strictest` chooses among the limits of a descriptor, and `envoy.rs` among the descriptors.

use std::time::Duration;

use super::Decision;

/// The place of one limit's decision among the decisions on a request. An answer describes the lowest.
///
/// The high bits have the class, and the low bits the order within it. One number is compared much faster than an enum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rank(u128);

impl Rank {
    const CLASS: u32 = 120;
    const EXCEEDED_SOFT: Self = Self(1 << Self::CLASS);
    const ADMITTED: Self = Self(2 << Self::CLASS);
    /// A soft limit refuses no later request, however few permits remain.
    const SOFT: Self = Self(3 << Self::CLASS);
    const EXEMPT: Self = Self(4 << Self::CLASS);

    /// Returns the rank of a decision. Only its limit knows whether it `is_soft`, until the quota is exceeded.
    #[inline]
    pub(crate) fn new(decision: &Decision, is_soft: bool) -> Self {
        if !decision.allowed {
            // A request that can never pass has the longest wait.
            Self(Duration::MAX.as_nanos() - decision.retry_after.unwrap_or(Duration::MAX).as_nanos())
        } else if decision.exempt {
            Self::EXEMPT
        } else if is_soft || decision.shadowed {
            Self::SOFT
        } else {
            Self(Self::ADMITTED.0 | u128::from(decision.remaining))
        }
    }

    /// Like [`Rank::new`], but a soft limit that would have refused the request comes before the admissions.
    #[inline]
    pub(crate) fn in_check_all(decision: &Decision, is_soft: bool) -> Self {
        if decision.allowed && decision.shadowed { Self::EXCEEDED_SOFT } else { Self::new(decision, is_soft) }
    }
}
