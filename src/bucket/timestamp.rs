//! Timestamps. Callers read the clock, and pass the time as an argument.

use std::time::Duration;

/// Ticks per nanosecond. A tick is the unit of a [`Tat`](super::Tat).
///
/// Whole nanoseconds are too coarse: at 700,000 permits per second, the refill interval is 1,428.57 ns. With sixteenths
/// of a nanosecond, every rate up to [`Quota::MAX_RATE_PER_SECOND`](super::Quota::MAX_RATE_PER_SECOND) is accurate to
/// 0.0032 %, and a `u64` can still represent 36 years.
pub(super) const TICKS_PER_NANO: u64 = 16;

/// A point in time on the monotonic clock of one process, in ticks.
///
/// It has no meaning on the clock of another process. All arithmetic saturates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Timestamp(u64);

impl Timestamp {
    /// The earliest possible timestamp. A new clock may start at a later one.
    pub const ZERO: Self = Self(0);
    /// The latest possible timestamp, 36 years after [`Timestamp::ZERO`].
    pub const MAX: Self = Self(u64::MAX);

    /// Creates a timestamp from nanoseconds since [`Timestamp::ZERO`], saturating at [`Timestamp::MAX`].
    pub const fn from_nanos(nanos: u64) -> Self {
        Self(nanos.saturating_mul(TICKS_PER_NANO))
    }

    /// Creates a timestamp from milliseconds since [`Timestamp::ZERO`], saturating at [`Timestamp::MAX`].
    pub const fn from_millis(millis: u64) -> Self {
        Self::from_nanos(millis.saturating_mul(1_000_000))
    }

    /// Returns the nanoseconds since [`Timestamp::ZERO`].
    pub const fn as_nanos(self) -> u64 {
        self.0 / TICKS_PER_NANO
    }

    /// Returns `self - earlier`, saturating at zero.
    pub const fn saturating_since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0) / TICKS_PER_NANO)
    }

    /// Adds a duration, saturating at [`Timestamp::MAX`].
    pub fn saturating_add(self, by: Duration) -> Self {
        Self(self.0.saturating_add(ticks_in(by)))
    }

    /// Subtracts a duration, saturating at [`Timestamp::ZERO`].
    pub fn saturating_sub(self, by: Duration) -> Self {
        Self(self.0.saturating_sub(ticks_in(by)))
    }

    /// Creates a timestamp from the value of [`Timestamp::raw`].
    pub(crate) const fn from_raw(raw: u64) -> Self {
        Self(raw)
    }

    /// Returns the timestamp as an integer that atomics can store.
    pub(crate) const fn raw(self) -> u64 {
        self.0
    }

    pub(super) const fn ticks(self) -> u64 {
        self.0
    }
}

/// A source of the current time: a clock as a closure, or a fixed [`Timestamp`].
///
/// A function that takes this reads it while holding the bucket's lock. A reading from before the lock could be older
/// than the bucket's last change, which would make the bucket look emptier than it ever was.
pub trait Now {
    /// Returns the current time.
    fn now(&self) -> Timestamp;
}

impl Now for Timestamp {
    #[inline(always)]
    fn now(&self) -> Timestamp {
        *self
    }
}

impl<F: Fn() -> Timestamp> Now for F {
    #[inline(always)]
    fn now(&self) -> Timestamp {
        self()
    }
}

fn ticks_in(duration: Duration) -> u64 {
    saturating_nanos(duration).saturating_mul(TICKS_PER_NANO)
}

/// Returns `duration` in nanoseconds, or `u64::MAX` if that is out of range.
pub(super) fn saturating_nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}
