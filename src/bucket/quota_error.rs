//! The reasons why a quota is invalid.

use std::time::Duration;

use super::Quota;

/// The reason why a quota is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum QuotaError {
    /// The rate is above [`Quota::MAX_RATE_PER_SECOND`].
    #[error("quota rate is {count} per {period:?}, must be at most {} per second", Quota::MAX_RATE_PER_SECOND)]
    TooFast {
        /// The requested count.
        count: u64,
        /// The requested period.
        period: Duration,
    },
    /// The rate is below one permit per [`Quota::MAX_INTERVAL`].
    #[error("quota rate is {count} per {period:?}, must be at least 1 per {:?}{}", Quota::MAX_INTERVAL, hint(*.count))]
    TooSlow {
        /// The requested count.
        count: u64,
        /// The requested period.
        period: Duration,
    },
    /// The burst is zero, or above [`Quota::MAX_BURST`].
    #[error("quota burst is {burst}, must be from 1 to {}{}", Quota::MAX_BURST, hint(*.burst))]
    Burst {
        /// The requested burst.
        burst: u64,
    },
    /// The burst takes longer than [`Quota::MAX_REFILL_TIME`] to refill.
    #[error(
        "quota burst is {burst}, too large for a rate of {count} per {period:?}; the bucket must refill within {:?}",
        Quota::MAX_REFILL_TIME
    )]
    RefillTooLong {
        /// The requested burst.
        burst: u64,
        /// The rate's number of permits per period.
        count: u64,
        /// The period of the rate.
        period: Duration,
    },
    /// The count of a window is zero, or above [`Quota::MAX_BURST`].
    #[error("quota count is {count}, must be from 1 to {} in a window{}", Quota::MAX_BURST, hint(*.count))]
    #[non_exhaustive]
    WindowCount {
        /// The requested count.
        count: u64,
    },
    /// A window has no burst of its own.
    #[error("quota burst is {burst}, must equal the count ({count}): a window has no separate burst")]
    #[non_exhaustive]
    BurstInWindow {
        /// The requested burst.
        burst: u64,
        /// The count of the window.
        count: u64,
    },
    /// The start day is not from 1 to 31.
    #[error("start day is {day}, must be from 1 to 31")]
    #[non_exhaustive]
    StartDay {
        /// The requested day.
        day: u64,
    },
    /// The quota has a start day, but is not for a calendar month.
    #[error("only a quota for a calendar month can have a start day")]
    StartDayWithoutMonth,
    /// [`Scope::with_limit`](crate::Scope::with_limit) was called for a token bucket.
    #[error("a caller can name a limit only for a window; for a token bucket, use with_quota or a plan")]
    LimitWithoutWindow,
    /// The length of a fixed window is out of range, or has a fraction of a second.
    #[error("fixed window is {length:?} long, must be whole seconds, from 1s to 366 days")]
    #[non_exhaustive]
    FixedLength {
        /// The requested length.
        length: Duration,
    },
    /// The number of months in a fixed window is out of range.
    #[error("fixed window is {months} months long, must be from 1 to 12 months")]
    #[non_exhaustive]
    FixedMonths {
        /// The requested number.
        months: u32,
    },
    /// The period of a sliding window is out of range, or has a fraction of a second.
    #[error(
        "sliding window is {period:?} long, must be whole seconds, from 10s to 366 days; for a shorter period, use a \
         token bucket whose count and burst add up to the limit, as in \"90/s burst 10\""
    )]
    #[non_exhaustive]
    SlidingPeriod {
        /// The requested period.
        period: Duration,
    },
    /// The start instant is out of range.
    #[error("start is the Unix time {second} in seconds, must be in the years 1970 to 2105")]
    #[non_exhaustive]
    Start {
        /// The requested start, in seconds since 1970.
        second: i64,
    },
    /// The quota has a start instant, but neither fixed nor calendar windows.
    #[error("only a fixed or a calendar window can have a start instant")]
    StartWithoutWindow,
    /// The quota has both a start instant and a time zone.
    #[error("windows with a start instant are in UTC; remove the quota's time zone, or use a start day")]
    StartInTimeZone,
}

fn hint(permits: u64) -> &'static str {
    if permits == 0 { "; to admit nothing, use a valid quota with refuse_all" } else { "" }
}

impl QuotaError {
    /// Returns a static message for panics in a `const fn`, where values cannot be formatted.
    pub(super) const fn summary(&self) -> &'static str {
        match self {
            Self::TooFast { .. } => "quota rate is above 1,000,000 per second",
            Self::TooSlow { count: 0, .. } | Self::WindowCount { count: 0 } => {
                "quota count is 0; to admit nothing, use a valid quota with refuse_all"
            }
            Self::TooSlow { .. } => "quota rate is below 1 per 30 days",
            Self::Burst { .. } => "quota burst is 0 or above 2^32 - 1",
            Self::RefillTooLong { .. } => "quota burst takes more than ten years to refill",
            Self::WindowCount { .. } => "quota count is above 2^32 - 1",
            Self::BurstInWindow { .. } => "a window has no separate burst",
            Self::StartDay { .. } => "start day is 0 or above 31",
            Self::StartDayWithoutMonth => "only a calendar month has a start day",
            Self::LimitWithoutWindow => "a token bucket has no limit for a window",
            Self::FixedLength { .. } => "fixed window is not whole seconds, from 1s to 366 days",
            Self::FixedMonths { .. } => "fixed window is not from 1 to 12 months long",
            Self::SlidingPeriod { .. } => {
                "sliding window is not whole seconds, from 10s to 366 days; below that, use a token bucket"
            }
            Self::Start { .. } | Self::StartWithoutWindow | Self::StartInTimeZone => "invalid start instant",
        }
    }
}
