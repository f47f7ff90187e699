//! Wall clocks, as their distances from the monotonic clock.

use std::{
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering::Relaxed},
    },
    time::Duration,
};

use crate::bucket::{Timestamp, Window};

use super::{GRACE, SECOND};

/// The difference between the wall clock and the monotonic clock, in nanoseconds. The node's clock sets it.
///
/// Relaxed ordering is enough, because no other data depends on the value.
#[derive(Clone, Debug, Default)]
pub struct WallOffset(Arc<AtomicI64>);

impl WallOffset {
    /// Records that the wall clock shows `wall`, counted from 1970, at the time `now`.
    pub fn set(&self, wall: Duration, now: Timestamp) {
        self.0.store(Offset::of(wall, now).0, Relaxed);
    }

    /// Returns what the wall clock shows at the time `now`, counted from 1970.
    pub fn wall_at(&self, now: Timestamp) -> Duration {
        self.get().wall_at(now)
    }

    #[inline]
    pub(super) fn get(&self) -> Offset {
        Offset(self.0.load(Relaxed))
    }
}

/// A wall clock, as its distance from the monotonic clock in nanoseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Offset(pub(super) i64);

impl Offset {
    /// NTP keeps clocks closer than this.
    pub const TOLERANCE: Duration = Duration::from_millis(100);

    /// Returns the clock that shows `wall`, counted from 1970, at the time `now`.
    pub fn of(wall: Duration, now: Timestamp) -> Self {
        Self(i64::try_from(wall.as_nanos()).unwrap_or(i64::MAX) - now.as_nanos().cast_signed())
    }

    /// Returns what this clock shows at the time `now`, counted from 1970.
    pub fn wall_at(self, now: Timestamp) -> Duration {
        Duration::from_nanos(self.0.saturating_add(now.as_nanos().cast_signed()).max(0).cast_unsigned())
    }

    pub(super) fn second_at(self, now: Timestamp) -> i64 {
        self.wall_at(now).as_secs().cast_signed()
    }

    /// Returns when this clock reaches a Unix time.
    pub(super) fn reaches(self, second: i64) -> Timestamp {
        let nanos = i128::from(second) * i128::from(SECOND) - i128::from(self.0);
        Timestamp::from_nanos(nanos.clamp(0, u64::MAX.into()) as u64)
    }

    /// Returns when this clock shows `wall`, counted from 1970.
    pub(super) fn shows(self, wall: Duration) -> Timestamp {
        let nanos = i64::try_from(wall.as_nanos()).unwrap_or(i64::MAX).saturating_sub(self.0);
        Timestamp::from_nanos(nanos.max(0).cast_unsigned())
    }

    /// Returns by how much two clocks differ.
    pub fn distance(self, other: Self) -> Duration {
        Duration::from_nanos(self.0.abs_diff(other.0))
    }

    /// Returns whether two clocks differ by at most the [tolerance](Self::TOLERANCE).
    pub fn agrees_with(self, other: Self) -> bool {
        self.distance(other) <= Self::TOLERANCE
    }

    /// Returns whether two clocks are too close for a change between them to count as a jump.
    #[inline]
    pub fn is_near(self, other: Self) -> bool {
        self.0.abs_diff(other.0) <= SECOND.cast_unsigned()
    }

    /// Returns whether the window is current on this clock, has just ended, or comes next.
    pub(super) fn holds(self, kind: Window, end: i64, now: Timestamp) -> bool {
        // Months differ in length, so allow a tenth more than two windows.
        (end - kind.seconds() * 21 / 10 - GRACE..end + GRACE).contains(&self.second_at(now))
    }
}
