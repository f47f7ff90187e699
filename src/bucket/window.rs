//! Calendar windows: their kinds, and when each begins and ends.

use std::{fmt, ops::Range};

use crate::time_zones::ZoneId;

const HOUR: i64 = 60 * 60;
const DAY: i64 = 24 * HOUR;

/// A unit of the calendar, for [`Quota::per_calendar`](super::Quota::per_calendar).
///
/// # Wrong clocks
///
/// If its clock is set back into a window that has ended, a node continues the later window until that would have
/// ended. An idle node cannot know when its clock was set, so a window has ended only if the node was in use after its
/// end. After a restart, a node continues the window of its snapshot only if that is at most a day ahead.
///
/// A node that started with its clock ahead takes the correction for such a step back, unless it has joined peers with
/// the right time. Requests that it counted in a later window may still count when that window comes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Window {
    /// A second of the wall clock.
    Second = 1,
    /// A minute of the wall clock.
    Minute,
    /// An hour of the wall clock. An hour that occurs twice, when daylight saving time ends, is two windows.
    Hour,
    /// A day, from midnight to midnight.
    Day,
    /// A week, which begins on Monday.
    Week,
    /// A month, which begins on the 1st, or on the quota's [start day](super::Quota::starting_on).
    Month,
    /// A year, which begins on 1 January.
    Year,
}

/// Where windows lie in time. The default is UTC, with months that begin on the 1st.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Anchor {
    pub(crate) zone: Option<ZoneId>,
    /// The number of days after the 1st on which a month begins, from 0 to 30.
    pub(crate) late_days: u8,
}

impl Anchor {
    pub(crate) const fn in_zone(zone: Option<ZoneId>) -> Self {
        Self { zone, late_days: 0 }
    }
}

impl Window {
    pub(crate) const ALL: [Self; 7] =
        [Self::Second, Self::Minute, Self::Hour, Self::Day, Self::Week, Self::Month, Self::Year];

    /// Returns the number that stands for the kind in frames, digests and snapshots: 1 to 7.
    pub(crate) const fn code(self) -> u64 {
        self as u64
    }

    pub(crate) const fn from_code(code: u64) -> Option<Self> {
        if code >= 1 && code <= Self::ALL.len() as u64 { Some(Self::ALL[code as usize - 1]) } else { None }
    }

    pub(super) const fn name(self) -> &'static str {
        ["second", "minute", "hour", "day", "week", "month", "year"][self as usize - 1]
    }

    /// Returns the usual length in seconds. A month counts as 30 days, and a year as 365.
    pub(crate) const fn seconds(self) -> i64 {
        [1, 60, HOUR, DAY, 7 * DAY, 30 * DAY, 365 * DAY][self as usize - 1]
    }

    /// Returns the window that contains the Unix time `second`.
    pub(crate) fn around(self, second: i64, Anchor { zone, late_days }: Anchor) -> Range<i64> {
        zone.and_then(|zone| self.in_zone(second, zone, late_days)).unwrap_or_else(|| self.in_utc(second, late_days))
    }

    /// Returns the length in seconds of the window with this [tag](WindowId::tag), or the usual one if it is no such tag.
    #[cfg(feature = "tower")]
    pub(crate) fn seconds_of(self, tag: u32, anchor: Anchor) -> i64 {
        // A tag has the low 29 bits of the end. Only one choice of the other bits makes it a multiple of 15 minutes.
        let mut ends = (0..1 << (WindowId::END_BITS - 29)).map(|high| high << 29 | i64::from(tag >> 3));
        let is_end = |end: &i64| end % (15 * 60) == 0 && WindowId::new(self, *end).tag() == tag;
        let window = (self >= Self::Day).then(|| ends.find(is_end)).flatten().map(|end| self.around(end - 1, anchor));
        window.map_or(self.seconds(), |window| window.end - window.start)
    }

    fn in_zone(self, second: i64, zone: ZoneId, late_days: u8) -> Option<Range<i64>> {
        let offset = zone.offset_at(second)?;
        let local = self.in_utc(second + offset, late_days);
        if self < Self::Day {
            return Some(local.start - offset..local.end - offset);
        }
        let (start, end) = (zone.instant_of(local.start)?, zone.instant_of(local.end)?);
        // Clocks that go back across midnight do not begin the past day again.
        Some(if second < end { start..end } else { end..zone.instant_of(self.in_utc(local.end, late_days).end)? })
    }

    fn in_utc(self, second: i64, late_days: u8) -> Range<i64> {
        let months = match self {
            Self::Month => 1,
            Self::Year => 12,
            _ => {
                // 5 January 1970 was a Monday.
                let start = second - (second - 4 * DAY).rem_euclid(self.seconds());
                return start..start + self.seconds();
            }
        };
        // A month that lacks the start day begins on its last day.
        let start = |month| (start_of_month(month) + i64::from(late_days) * DAY).min(start_of_month(month + 1) - DAY);
        // 400 years have 146,097 days and 4,800 months. The estimate is too low by at most three months.
        let mut month = (second.div_euclid(DAY) * 4_800).div_euclid(146_097) - 2;
        while start(month + 1) <= second {
            month += 1;
        }
        let first = month - month.rem_euclid(months);
        start(first)..start(first + months)
    }
}

/// Returns the Unix time at which a month begins. January 1970 is month 0.
fn start_of_month(month: i64) -> i64 {
    // Count from 1 March of the year 0, so that a leap day ends its year (Hinnant, "Low-Level Date Algorithms").
    let months = month + 1970 * 12 - 2;
    let (year, month) = (months.div_euclid(12), months.rem_euclid(12));
    (365 * year + year / 4 - year / 100 + year / 400 + (153 * month + 2) / 5 - 719_468) * DAY
}

/// Writes the name in lower case, such as `month`.
impl fmt::Display for Window {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The identity of one window: its kind and its end. The digest of a key's count contains it, so each window has keys
/// of its own, and any node can tell when a count expires.
///
/// From the lowest bit up: the end as a Unix time (35 bits), the kind (3 bits), and a constant (10 bits).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WindowId(u64);

impl WindowId {
    pub(crate) const BITS: u32 = 48;
    const END_BITS: u32 = 35;
    const MARK: u64 = 0x2d7;

    pub(crate) const fn new(kind: Window, end: i64) -> Self {
        Self((Self::MARK << 3 | kind.code()) << Self::END_BITS | end.cast_unsigned() & ((1 << Self::END_BITS) - 1))
    }

    pub(crate) const fn from_raw(raw: u64) -> Self {
        Self(raw)
    }

    pub(crate) const fn raw(self) -> u64 {
        self.0
    }

    /// Returns the kind, or `None` if no window has this id.
    pub(crate) fn kind(self) -> Option<Window> {
        Window::from_code((self.0 >> Self::END_BITS) ^ (Self::MARK << 3))
    }

    pub(crate) const fn end(self) -> i64 {
        (self.0 & ((1 << Self::END_BITS) - 1)).cast_signed()
    }

    /// Returns a number by which a decision names its window. It is never 0.
    pub(crate) const fn tag(self) -> u32 {
        (self.0 as u32) << 3 | (self.0 >> Self::END_BITS) as u32 & 7
    }
}
