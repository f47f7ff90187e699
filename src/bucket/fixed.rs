//! Fixed windows: windows in UTC with any length and any start.

use std::{ops::Range, time::Duration};

use super::{
    Anchor, Quota, QuotaError, Schedule, Window,
    window::{DAY, month_of, months_around, start_of_month},
};

/// Windows of equal length, one after the other.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Fixed {
    /// The length. A month counts as 30 days, and twelve as 365.
    pub(super) seconds: u32,
    pub(super) is_months: bool,
    /// A Unix time at which a window begins.
    pub(super) start: u32,
}

impl Fixed {
    pub(super) const fn months(self) -> Option<i64> {
        if self.is_months { Some(self.seconds as i64 / Window::Month.seconds()) } else { None }
    }

    /// Returns the window that contains the Unix time `second`.
    pub(super) fn around(self, second: i64) -> Range<i64> {
        let start = i64::from(self.start);
        let length = i64::from(self.seconds);
        if let Some(months) = self.months() {
            let first = month_of(start);
            return months_around(second, months, (first, start - start_of_month(first)));
        }
        let start = second - (second - start).rem_euclid(length);
        start..start + length
    }

    /// Returns the kind of the calendar window in UTC that equals one of these windows. The two have one count.
    pub(super) fn calendar_kind_of(self, window: &Range<i64>) -> Option<Window> {
        let kind = Some(Window::covering(self.seconds)).filter(|kind| window.end % kind.seconds().min(DAY) == 0)?;
        // Of two months in a row, one has every start day.
        let late_days = |second| ((second - start_of_month(month_of(second))) / DAY) as u8;
        let anchor = Anchor { zone: None, late_days: late_days(window.start).max(late_days(window.end)) };
        (kind.around(window.start, anchor) == *window).then_some(kind)
    }
}

impl Quota {
    /// The longest window that is not given in months: 366 days.
    pub const MAX_WINDOW: Duration = Duration::from_secs(366 * DAY as u64);

    /// Returns a quota of `count` permits in each [fixed window](crate::guide::quotas#fixed-windows) of this length.
    ///
    /// Unless they have [another start](Self::starting_at), the windows are counted from 1 January 1970 in UTC. So
    /// those of 15 minutes begin at each quarter of an hour, and those of a week on Thursday.
    ///
    /// ```
    /// use peerlimit::Quota;
    /// use std::time::Duration;
    ///
    /// const API: Quota = Quota::per_fixed(100, Duration::from_mins(15));
    /// assert_eq!("100 per fixed 15m".parse(), Ok(API));
    /// ```
    ///
    /// # Panics
    ///
    /// Panics if [`Quota::fixed`] would return an error. In a constant, this is a compile error.
    #[doc(alias = "fixed window")]
    #[track_caller]
    pub const fn per_fixed(count: u64, length: Duration) -> Self {
        Self::expect_valid(Self::fixed(count, length))
    }

    /// Returns the same quota as [`per_fixed`](Self::per_fixed), for values that are known only at run time.
    ///
    /// # Errors
    ///
    /// Returns an error unless `count` is from 1 to [`MAX_BURST`](Self::MAX_BURST), and `length` is whole seconds, from
    /// one to [`MAX_WINDOW`](Self::MAX_WINDOW).
    pub const fn fixed(count: u64, length: Duration) -> Result<Self, QuotaError> {
        if length.is_zero() || length.subsec_nanos() != 0 || length.as_secs() > Self::MAX_WINDOW.as_secs() {
            return Err(QuotaError::FixedLength { length });
        }
        Self::in_windows(count, Schedule::Fixed(Fixed { seconds: length.as_secs() as u32, is_months: false, start: 0 }))
    }

    /// Returns a quota of `count` permits in each [fixed window](crate::guide::quotas#fixed-windows) of 1 to 12 months.
    ///
    /// Unless they have [another start](Self::starting_at), the windows are counted from 1 January 1970 in UTC. So
    /// those of three months are the quarters of the year.
    ///
    /// # Panics
    ///
    /// Panics if [`Quota::fixed_months`] would return an error. In a constant, this is a compile error.
    #[track_caller]
    pub const fn per_fixed_months(count: u64, months: u32) -> Self {
        Self::expect_valid(Self::fixed_months(count, months))
    }

    /// Returns the same quota as [`per_fixed_months`](Self::per_fixed_months), for values that are known only at run
    /// time.
    ///
    /// # Errors
    ///
    /// Returns an error unless `count` is from 1 to [`MAX_BURST`](Self::MAX_BURST), and `months` from 1 to 12.
    pub const fn fixed_months(count: u64, months: u32) -> Result<Self, QuotaError> {
        let seconds = match months {
            1..12 => months * Window::Month.seconds() as u32,
            12 => Window::Year.seconds() as u32,
            _ => return Err(QuotaError::FixedMonths { months }),
        };
        Self::in_windows(count, Schedule::Fixed(Fixed { seconds, is_months: true, start: 0 }))
    }
}
