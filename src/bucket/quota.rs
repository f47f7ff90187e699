//! Quotas: a refill rate and a burst size, or a count for each calendar window.

use std::{num::NonZeroU32, ops::Range, time::Duration};

use crate::time_zones::{TimeZoneError, ZoneId};

use super::{Anchor, QuotaError, Window, timestamp::TICKS_PER_NANO};

const NANOS_PER_SECOND: u64 = 1_000_000_000;
const DAY: u64 = 24 * 60 * 60;

/// A rate and a burst: a bucket refills at `count` permits per `period`, and holds up to `burst` permits.
/// A quota from [`per_calendar`](Self::per_calendar) is a count for each calendar window instead.
///
/// A `Quota` is always valid, because its constructors reject values out of range. There are two kinds of constructor:
///
/// - [`per_second`](Self::per_second) and similar functions are for values written in the source. They are `const`: in
///   a constant or a `const { }` block, an invalid quota is a compile error.
/// - [`Quota::new`] and [`Quota::with_burst`] are for values known only at run time. They return a [`QuotaError`].
///
/// | | minimum | maximum |
/// |---|---|---|
/// | rate | 1 in 30 days | 1,000,000 per second |
/// | burst | 1 | 2^32 - 1, and the bucket must refill within ten years |
///
/// For every valid quota, the enforced rate differs from the nominal rate by at most 0.0032 %.
///
/// ```
/// use peerlimit::Quota;
/// use std::time::Duration;
///
/// const LOGIN: Quota = Quota::per_minute(5);
/// let api = Quota::per_second(100).burst(50);
/// assert_eq!(api.refill_time(), Duration::from_millis(500));
///
/// let configured = Quota::new(700, Duration::from_secs(60))?;
/// assert_eq!(configured.burst_size(), 700);
/// assert!(Quota::new(0, Duration::from_secs(1)).is_err());
/// # assert_eq!(LOGIN.burst_size(), 5);
/// # Ok::<(), peerlimit::QuotaError>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Quota {
    count: u64,
    period: Duration,
    burst: u64,
    refuses_all: bool,
    window: Option<Window>,
    /// `None` for UTC, and without a window.
    zone: Option<ZoneId>,
    /// See [`Anchor::late_days`]. 0 unless the window is a month.
    late_days: u8,
}

impl Quota {
    /// The highest rate, in permits per second.
    pub const MAX_RATE_PER_SECOND: u64 = 1_000_000;
    /// The longest interval between two permits: 30 days.
    pub const MAX_INTERVAL: Duration = Duration::from_secs(30 * DAY);
    /// The largest burst.
    pub const MAX_BURST: u64 = u32::MAX as u64;
    /// The longest time that an empty bucket may take to refill: ten years of 365 days.
    pub const MAX_REFILL_TIME: Duration = Duration::from_secs(10 * 365 * DAY);

    /// Returns a quota of `count` permits per `period`, with a burst of `count`.
    ///
    /// # Errors
    ///
    /// Returns an error if the rate or the burst is outside the [supported range](Quota). The error names the field,
    /// its value and the bound.
    pub const fn new(count: u64, period: Duration) -> Result<Self, QuotaError> {
        let nanos = period.as_nanos();
        // Compare by cross-multiplying, to avoid rounding errors.
        let fastest = count as u128 * (NANOS_PER_SECOND / Self::MAX_RATE_PER_SECOND) as u128;
        if nanos < fastest {
            return Err(QuotaError::TooFast { count, period });
        }
        if count == 0 || nanos > count as u128 * Self::MAX_INTERVAL.as_nanos() {
            return Err(QuotaError::TooSlow { count, period });
        }
        Self { count, period, burst: 0, refuses_all: false, window: None, zone: None, late_days: 0 }.with_burst(count)
    }

    /// Returns a quota with the same rate and a burst of `burst` permits.
    ///
    /// # Errors
    ///
    /// Returns an error if the burst is out of range. The error names the burst and the bound. In a calendar window,
    /// the burst must equal the count.
    pub const fn with_burst(self, burst: u64) -> Result<Self, QuotaError> {
        if self.window.is_some() && burst != self.count {
            return Err(QuotaError::BurstInWindow { burst, count: self.count });
        }
        if burst == 0 || burst > Self::MAX_BURST {
            return Err(QuotaError::Burst { burst });
        }
        let refill = burst as u128 * self.period.as_nanos();
        if refill > self.count as u128 * Self::MAX_REFILL_TIME.as_nanos() {
            return Err(QuotaError::RefillTooLong { burst, count: self.count, period: self.period });
        }
        Ok(Self { burst, ..self })
    }

    /// Returns a quota of `count` permits per second, with a burst of `count`.
    ///
    /// # Panics
    ///
    /// Panics if [`Quota::new`] would return an error. In a constant, this is a compile error. Use `new` for values
    /// that come from outside the program.
    pub const fn per_second(count: u64) -> Self {
        Self::expect_valid(Self::new(count, Duration::from_secs(1)))
    }

    /// Returns a quota of `count` permits per minute, with a burst of `count`.
    ///
    /// # Panics
    ///
    /// Panics under the same conditions as [`Quota::per_second`].
    pub const fn per_minute(count: u64) -> Self {
        Self::expect_valid(Self::new(count, Duration::from_secs(60)))
    }

    /// Returns a quota of `count` permits per hour, with a burst of `count`.
    ///
    /// # Panics
    ///
    /// Panics under the same conditions as [`Quota::per_second`].
    pub const fn per_hour(count: u64) -> Self {
        Self::expect_valid(Self::new(count, Duration::from_secs(60 * 60)))
    }

    /// Returns a quota of `count` permits per day of 24 hours, with a burst of `count`.
    ///
    /// # Panics
    ///
    /// Panics under the same conditions as [`Quota::per_second`].
    pub const fn per_day(count: u64) -> Self {
        Self::expect_valid(Self::new(count, Duration::from_secs(DAY)))
    }

    /// Returns a quota of `count` permits in each calendar window, in UTC. All keys reset when the window ends, and no
    /// permit returns before that. See [the guide](crate::guide::quotas#calendar-windows).
    ///
    /// A limiter has room for 4,096 scopes with a calendar quota, less the quotas that only its peers or callers name.
    /// Further scopes use token buckets, which [`Health::quotas_full`](crate::Health::quotas_full) reports.
    ///
    /// ```
    /// use peerlimit::{Quota, Window};
    ///
    /// const PLAN: Quota = Quota::per_calendar(10_000, Window::Month);
    /// assert_eq!("10000 per calendar month".parse(), Ok(PLAN));
    /// ```
    ///
    /// # Panics
    ///
    /// Panics if [`Quota::calendar`] would return an error. In a constant, this is a compile error.
    pub const fn per_calendar(count: u64, window: Window) -> Self {
        Self::expect_valid(Self::calendar(count, window))
    }

    /// Returns the same quota as [`per_calendar`](Self::per_calendar), for a count that is known only at run time.
    ///
    /// # Errors
    ///
    /// Returns an error unless `count` is from 1 to [`MAX_BURST`](Self::MAX_BURST).
    pub const fn calendar(count: u64, window: Window) -> Result<Self, QuotaError> {
        if count == 0 || count > Self::MAX_BURST {
            return Err(QuotaError::WindowCount { count });
        }
        let period = Duration::from_secs(window.seconds().unsigned_abs());
        Ok(Self { count, period, burst: count, refuses_all: false, window: Some(window), zone: None, late_days: 0 })
    }

    /// Returns this monthly quota with windows that start on `day`, from 1 to 31. In a month without that day, the
    /// window starts on the last day. See [the guide](crate::guide::quotas#start-days).
    ///
    /// ```
    /// use peerlimit::{Quota, Window};
    ///
    /// const PLAN: Quota = Quota::per_calendar(10_000, Window::Month).starting_on(15);
    /// assert_eq!("10000 per calendar month from day 15".parse(), Ok(PLAN));
    /// ```
    ///
    /// # Panics
    ///
    /// Panics if [`Quota::with_start_day`] would return an error. In a constant, this is a compile error.
    pub const fn starting_on(self, day: u8) -> Self {
        Self::expect_valid(self.with_start_day(day))
    }

    /// Returns the same quota as [`starting_on`](Self::starting_on), for a day that is known only at run time.
    ///
    /// # Errors
    ///
    /// Returns an error unless the window is a month, and `day` is from 1 to 31.
    pub const fn with_start_day(self, day: u8) -> Result<Self, QuotaError> {
        match (self.window, day) {
            (Some(Window::Month), 1..=31) => Ok(Self { late_days: day - 1, ..self }),
            (Some(Window::Month), _) => Err(QuotaError::StartDay { day: day as u64 }),
            _ => Err(QuotaError::StartDayWithoutMonth),
        }
    }

    /// Returns this quota with its windows in a time zone of the IANA database.
    ///
    /// The zone's rules are read once, from the system's database, or from the copy in the crate `jiff` if the system
    /// lacks the name. All nodes need [the same rules](crate::guide::quotas#time-zones).
    ///
    /// ```
    /// use peerlimit::{Quota, Window};
    ///
    /// let daily = Quota::per_calendar(1_000, Window::Day).in_time_zone("Europe/Berlin")?;
    /// assert_eq!(daily.to_string(), "1000 per calendar day in Europe/Berlin");
    /// # Ok::<(), peerlimit::TimeZoneError>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns an error if there is no such zone, or if the quota is a token bucket.
    #[cfg(feature = "time-zones")]
    pub fn in_time_zone(self, name: &str) -> Result<Self, TimeZoneError> {
        self.with_zone(name)
    }

    pub(super) fn with_zone(self, name: &str) -> Result<Self, TimeZoneError> {
        self.window.ok_or(TimeZoneError::NoWindow)?;
        Ok(Self { zone: ZoneId::of(name)?, ..self })
    }

    /// Returns the kind of calendar window, or `None` if the quota is a token bucket.
    pub const fn window(&self) -> Option<Window> {
        self.window
    }

    /// Returns the name of the windows' time zone; `None` for UTC, and for a token bucket.
    pub fn time_zone(&self) -> Option<&'static str> {
        self.zone?.name()
    }

    pub(crate) const fn zone(&self) -> Option<ZoneId> {
        self.zone
    }

    /// Returns the day on which the windows start, from 1 to 31; `None` unless they are months.
    pub const fn start_day(&self) -> Option<u8> {
        if matches!(self.window, Some(Window::Month)) { Some(self.late_days + 1) } else { None }
    }

    pub(crate) const fn anchor(&self) -> Anchor {
        Anchor { zone: self.zone, late_days: self.late_days }
    }

    /// Returns a calendar quota with the anchor of another one for the same kind of window.
    pub(crate) const fn with_anchor(self, anchor: Anchor) -> Self {
        Self { zone: anchor.zone, late_days: anchor.late_days, ..self }
    }

    /// Returns the window that contains the Unix time `second`, or `None` if the quota is a token bucket.
    pub(crate) fn window_around(&self, second: i64) -> Option<Range<i64>> {
        Some(self.window?.around(second, self.anchor()))
    }

    /// Returns the quota as peers and snapshots know it: in UTC, with months that begin on the 1st.
    pub(crate) const fn without_zone(self) -> Self {
        Self { zone: None, late_days: 0, ..self }
    }

    /// Returns a calendar quota with another valid count.
    pub(crate) const fn with_count(self, count: u64) -> Self {
        debug_assert!(self.window.is_some() && count != 0 && count <= Self::MAX_BURST);
        Self { count, burst: count, ..self }
    }

    /// Returns the token bucket that comes closest to this quota.
    pub(crate) const fn as_bucket(self) -> Self {
        if self.window.is_none() {
            return self;
        }
        let (seconds, least, most) =
            (self.period.as_secs(), self.count.div_ceil(Self::MAX_RATE_PER_SECOND), self.count * 29 * DAY);
        let seconds = if seconds < least { least } else { seconds };
        let period = Duration::from_secs(if seconds > most { most } else { seconds });
        Self { period, window: None, ..self.without_zone() }
    }

    /// Returns a quota of one permit every `interval`, with a burst of one.
    ///
    /// # Panics
    ///
    /// Panics under the same conditions as [`Quota::per_second`].
    pub const fn every(interval: Duration) -> Self {
        Self::expect_valid(Self::new(1, interval))
    }

    /// Returns a quota with the same rate and a burst of `burst` permits.
    ///
    /// # Panics
    ///
    /// Panics if [`Quota::with_burst`] would return an error. In a constant, this is a compile error.
    pub const fn burst(self, burst: u64) -> Self {
        Self::expect_valid(self.with_burst(burst))
    }

    /// Returns a copy of this quota that refuses every request. Decisions report these requests as
    /// [impossible](crate::Decision::is_impossible).
    ///
    /// Use it to block a scope temporarily, and restore the original quota afterwards. Buckets keep their rate
    /// meanwhile. A node that starts during the block knows only this quota, so derive it from the original one.
    ///
    /// It is also the safe quota for a scope whose callers [name theirs](crate::guide::quotas#quotas-from-a-database).
    ///
    /// ```
    /// use peerlimit::{Limiter, Quota};
    ///
    /// const NORMAL: Quota = Quota::per_hour(10);
    /// let limiter = Limiter::local(NORMAL);
    /// assert!(limiter.allow("user"));
    /// limiter.default_scope().set_quota(NORMAL.refuse_all());
    /// assert!(limiter.check("user").is_impossible());
    /// limiter.default_scope().set_quota(NORMAL);
    /// assert_eq!(limiter.check("user").remaining, 8);
    /// ```
    #[must_use]
    pub const fn refuse_all(self) -> Self {
        Self { refuses_all: true, ..self }
    }

    /// Returns whether the quota refuses every request.
    pub const fn refuses_all(&self) -> bool {
        self.refuses_all
    }

    /// Returns the number of permits per [`period`](Self::period).
    pub const fn count(&self) -> u64 {
        self.count
    }

    /// Returns the period of the rate, such as one minute for a [`count`](Self::count) of 100 per minute.
    ///
    /// For a calendar window, returns its usual length. A month counts as 30 days, and a year as 365.
    pub const fn period(&self) -> Duration {
        self.period
    }

    /// Returns the number of permits in a full bucket.
    pub const fn burst_size(&self) -> u64 {
        self.burst
    }

    /// Returns the time that an empty bucket takes to refill: `burst / rate`, rounded down to nanoseconds.
    ///
    /// A quota is *slow* if this is 30 seconds or more, or if it has a calendar window. An error in its counts would
    /// last, so nodes do more to avoid one.
    pub const fn refill_time(&self) -> Duration {
        let nanos = self.burst as u128 * self.period.as_nanos() / self.count as u128;
        // Fits into a `u64`: a refill takes at most `MAX_REFILL_TIME`, 3.2e17 ns.
        Duration::from_nanos(nanos as u64)
    }

    /// Returns the refill interval of one permit, rounded to the nearest tick: between 16,000 and 4.2e16 ticks.
    pub(super) const fn interval_ticks(&self) -> u64 {
        let ticks = self.period.as_nanos() * TICKS_PER_NANO as u128;
        let count = self.count as u128;
        ((ticks + count / 2) / count) as u64
    }

    /// Returns the quota in a form that atomics can store.
    pub(crate) const fn words(&self) -> [u64; 4] {
        // The period fits into a `u64`, because `new` limits it to `MAX_REFILL_TIME`.
        [self.count, self.period.as_nanos() as u64, self.burst, self.calendar_word() | self.refuses_all as u64]
    }

    /// Returns the [code](Window::code) of the window in bits 1 to 3, the start day in bits 4 to 8, and the zone in
    /// the highest 32. Returns 0 for a token bucket.
    pub(crate) const fn calendar_word(&self) -> u64 {
        let Some(window) = self.window else { return 0 };
        let zone = if let Some(zone) = self.zone { zone.0.get() as u64 } else { 0 };
        zone << 32 | (self.late_days as u64) << 4 | window.code() << 1
    }

    /// Restores a quota from its [`words`](Self::words).
    pub(crate) const fn from_words([count, nanos, burst, flags]: [u64; 4]) -> Self {
        let zone = match NonZeroU32::new((flags >> 32) as u32) {
            Some(id) => Some(ZoneId(id)),
            None => None,
        };
        let (refuses_all, window) = (flags & 1 != 0, Window::from_code(flags >> 1 & 7));
        Self {
            count,
            period: Duration::from_nanos(nanos),
            burst,
            refuses_all,
            window,
            zone,
            late_days: (flags >> 4 & 31) as u8,
        }
    }

    /// Like [`Quota::from_words`], for words from outside the process. Returns `None` if they are no valid quota. The
    /// result has no time zone.
    pub(crate) fn from_foreign_words(words: [u64; 4]) -> Option<Self> {
        let Self { count, period, burst, refuses_all, window, zone, .. } = Self::from_words(words);
        let quota = window.map_or_else(|| Self::new(count, period), |window| Self::calendar(count, window)).ok()?;
        let quota = Self { refuses_all, ..quota.with_burst(burst).ok()? };
        (Self { zone, ..quota }.words() == words).then_some(quota)
    }

    #[allow(clippy::panic, reason = "documented: a quota written in the source code is invalid")]
    const fn expect_valid(result: Result<Self, QuotaError>) -> Self {
        match result {
            Ok(quota) => quota,
            Err(error) => panic!("{}", error.summary()),
        }
    }
}
