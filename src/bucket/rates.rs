//! Quotas of token buckets, for values that are written in the source.

use std::time::Duration;

use super::{Quota, quota::DAY};

impl Quota {
    /// Returns a quota of `count` permits per second, with a burst of `count`.
    ///
    /// # Panics
    ///
    /// Panics if [`Quota::new`] would return an error. In a constant, this is a compile error. Use `new` for values
    /// that come from outside the program.
    #[track_caller]
    pub const fn per_second(count: u64) -> Self {
        Self::expect_valid(Self::new(count, Duration::from_secs(1)))
    }

    /// Returns a quota of `count` permits per minute, with a burst of `count`.
    ///
    /// # Panics
    ///
    /// Panics under the same conditions as [`Quota::per_second`].
    #[track_caller]
    pub const fn per_minute(count: u64) -> Self {
        Self::expect_valid(Self::new(count, Duration::from_secs(60)))
    }

    /// Returns a quota of `count` permits per hour, with a burst of `count`.
    ///
    /// # Panics
    ///
    /// Panics under the same conditions as [`Quota::per_second`].
    #[track_caller]
    pub const fn per_hour(count: u64) -> Self {
        Self::expect_valid(Self::new(count, Duration::from_secs(60 * 60)))
    }

    /// Returns a quota of `count` permits per day of 24 hours, with a burst of `count`. It refills steadily. For a
    /// quota that resets at midnight, use [`per_calendar`](Self::per_calendar).
    ///
    /// # Panics
    ///
    /// Panics under the same conditions as [`Quota::per_second`].
    #[track_caller]
    pub const fn per_day(count: u64) -> Self {
        Self::expect_valid(Self::new(count, Duration::from_secs(DAY)))
    }

    /// Returns a quota with the same rate and a burst of `burst` permits.
    ///
    /// # Panics
    ///
    /// Panics if [`Quota::with_burst`] would return an error. In a constant, this is a compile error.
    #[doc(alias = "allow_burst")]
    #[track_caller]
    pub const fn burst(self, burst: u64) -> Self {
        Self::expect_valid(self.with_burst(burst))
    }

    /// Returns a quota of one permit every `interval`, with a burst of one.
    ///
    /// # Panics
    ///
    /// Panics under the same conditions as [`Quota::per_second`].
    #[doc(alias("with_period", "per_millisecond"))]
    #[track_caller]
    pub const fn every(interval: Duration) -> Self {
        Self::expect_valid(Self::new(1, interval))
    }
}
