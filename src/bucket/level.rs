//! A bucket's level, in the form in which it is stored, and in the form in which it is sent.

use std::time::Duration;

use super::{Timestamp, timestamp::TICKS_PER_NANO};

/// Theoretical arrival time (TAT): the instant at which a bucket would be full again, in sixteenths of a nanosecond.
///
/// `tokens = burst - max(0, TAT - now) / T`, where `T` is the refill interval of one permit. If the TAT is at or before
/// `now`, the bucket is full. A key without a bucket is treated as having a full one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tat(pub(super) u64);

impl Tat {
    /// The TAT of a bucket that was never used.
    pub const FULL: Self = Self(0);
    /// The instant at which the clock of a window stands still: a month before the last timestamp. The TAT of a
    /// count lies one [`Tat::PER_COUNT`] beyond it for each permit.
    pub(super) const COUNTS: u64 = u64::MAX - (1 << 55);
    pub(super) const PER_COUNT: u64 = 1 << Missing::FRACTION_BITS;

    /// Returns whether this is the TAT of a count in a window.
    #[inline]
    pub(crate) const fn is_count(self) -> bool {
        self.0 >= Self::COUNTS
    }

    /// Returns the TAT of a count.
    pub(crate) const fn of_count(permits: u64) -> Self {
        Self(Self::COUNTS.saturating_add(permits.saturating_mul(Self::PER_COUNT)))
    }

    /// Returns the permits of a count, rounded up.
    pub(crate) const fn count(self) -> u64 {
        self.0.saturating_sub(Self::COUNTS).div_ceil(Self::PER_COUNT)
    }

    /// Returns the theoretical arrival time (TAT) of a bucket that is full again at `instant`.
    pub const fn full_at(instant: Timestamp) -> Self {
        Self(instant.ticks())
    }

    /// Creates a TAT from the value of [`Tat::raw`].
    pub(crate) const fn from_raw(raw: u64) -> Self {
        Self(raw)
    }

    /// Returns the TAT as an integer, for storage in a table.
    pub(crate) const fn raw(self) -> u64 {
        self.0
    }

    /// Returns whether the bucket has been continuously full since `instant`.
    pub const fn is_full_since(self, instant: Timestamp) -> bool {
        self.0 <= instant.ticks()
    }

    /// Returns the time until the bucket is full.
    pub const fn until_full(self, now: Timestamp) -> Duration {
        ticks_to_duration(self.0.saturating_sub(now.ticks()))
    }
}

/// How far a bucket is from full, in units of 1/65,536 permit. This is how a bucket's level is sent to peers.
///
/// The value depends neither on a clock nor on the quota of the receiving node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Missing(pub(super) u64);

impl Missing {
    pub(super) const FRACTION_BITS: u32 = 16;

    /// Creates a value from its wire form, in units of 1/65,536 permit.
    pub const fn from_raw(raw: u64) -> Self {
        Self(raw)
    }

    /// Returns the wire form, in units of 1/65,536 permit.
    pub const fn raw(self) -> u64 {
        self.0
    }

    /// Returns the level in whole permits, rounded up.
    pub const fn permits(self) -> u64 {
        self.0.div_ceil(1 << Self::FRACTION_BITS)
    }

    /// Returns this level after `admitted` more permits and `refunded` fewer. If the refunds exceed the level, the
    /// second value is the number of permits that are left over.
    pub(crate) fn adjusted(self, admitted: u64, refunded: u64) -> (Self, u64) {
        let raw = |permits: u64| u128::from(permits) << Self::FRACTION_BITS;
        let used = u128::from(self.0) + raw(admitted);
        let refunded = raw(refunded);
        let left_over = refunded.saturating_sub(used) >> Self::FRACTION_BITS;
        (Self(saturate(used.saturating_sub(refunded))), saturate(left_over))
    }
}

pub(super) const fn saturate(count: u128) -> u64 {
    if count > u64::MAX as u128 { u64::MAX } else { count as u64 }
}

/// Converts ticks to a duration. The duration is rounded up, so a caller that waits this long never retries too early.
pub(super) const fn ticks_to_duration(ticks: u64) -> Duration {
    Duration::from_nanos(ticks.div_ceil(TICKS_PER_NANO))
}
