//! A clock that is known only within bounds.

use std::time::Duration;

use crate::{bucket::Timestamp, table::Offset};

/// The values that a clock may have, given the round trip of its report. `earliest` is at most `latest`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Span {
    pub(super) earliest: Offset,
    pub(super) latest: Offset,
}

impl Span {
    pub(super) fn exactly(clock: Offset) -> Self {
        Self { earliest: clock, latest: clock }
    }

    /// Describes a clock that has shown `millis` since 1970 at some time from `asked` to `now`.
    pub(super) fn of(millis: u64, asked: Timestamp, now: Timestamp) -> Self {
        Self {
            earliest: Offset::of(Duration::from_millis(millis), now),
            latest: Offset::of(Duration::from_millis(millis.saturating_add(1)), asked.min(now)),
        }
    }

    pub(super) fn width(self) -> Duration {
        self.earliest.distance(self.latest)
    }

    pub(super) fn overlaps(self, other: Self) -> bool {
        self.earliest <= other.latest && other.earliest <= self.latest
    }

    /// Returns the value in this span that is closest to `clock`.
    pub(super) fn closest_to(self, clock: Offset) -> Offset {
        clock.max(self.earliest).min(self.latest)
    }

    /// Returns whether the span has a value that [is near](Offset::is_near) `clock`.
    pub(super) fn is_near(self, clock: Offset) -> bool {
        self.closest_to(clock).is_near(clock)
    }
}
