//! Deprecated names around the trait `RateLimiter`.

use crate::rate_limiter::{Answer, DynError, Refill};

#[deprecated(note = "use `Answer<DynError>`")]
#[doc(hidden)]
pub type DynDeciding = Answer<DynError>;

// A trait implementation cannot be marked as deprecated.
#[doc(hidden)]
#[allow(clippy::derivable_impls, reason = "a derived implementation would appear in the documentation")]
impl Default for Refill {
    fn default() -> Self {
        Self::Steady
    }
}
