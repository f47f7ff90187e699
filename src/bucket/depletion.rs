//! The level of a bucket, in the form in which decisions of the table and answers of owners carry it.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Decision;

/// How far a bucket is from full, as a time on the bucket's clock.
///
/// For a token bucket, this is the time until it is full. The clock of a window stands still, so there the time only
/// encodes a number of permits. Only a [`Gcra`](super::Gcra) can read it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Depletion(pub(super) Duration);

impl Depletion {
    /// Wraps the time that a frame contains.
    pub const fn from_raw(time: Duration) -> Self {
        Self(time)
    }

    /// Returns the depletion in a decision that has not got the times of its window yet.
    #[inline]
    pub(crate) fn of(decision: &Decision) -> Self {
        debug_assert_eq!(decision.window, 0, "the decision has real times");
        Self(decision.reset_after)
    }

    /// Like [`Depletion::of`], for the permits that a refused request lacks.
    #[inline]
    pub(crate) fn lacking_in(decision: &Decision) -> Option<Self> {
        decision.retry_after.map(Self)
    }

    /// The inverse of [`Depletion::of`].
    pub(crate) const fn carried_by(self, decision: Decision) -> Decision {
        Decision { reset_after: self.0, ..decision }
    }

    /// Undoes the rounding up to nanoseconds, which could hide a whole permit.
    pub(crate) const fn rounded_down(self) -> Self {
        Self(self.0.saturating_sub(Duration::from_nanos(1)))
    }
}
