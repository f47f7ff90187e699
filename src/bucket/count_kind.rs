//! The three places in which a request can count.

use super::{Segment, WindowId};

/// Where a request counts.
///
/// Code outside the fast paths matches on this without a wildcard, so the compiler lists each place that a kind concerns.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CountKind {
    /// A token bucket, which refills steadily.
    Bucket,
    /// A calendar or fixed window, which returns all permits at its end.
    Window(WindowId),
    /// A segment of a sliding window. A decision adds up all segments of the period.
    Segment(Segment),
}

impl CountKind {
    /// Returns the kind of a count in the window or the segment `id`.
    #[inline(always)]
    pub(crate) const fn of(id: WindowId) -> Self {
        match Segment::of(id) {
            Some(segment) => Self::Segment(segment),
            None => Self::Window(id),
        }
    }
}
