//! Sliding windows, which count in segments of a tenth of their period.

use std::time::Duration;

use super::{Quota, QuotaError, Schedule, Window, WindowId};

/// A tenth of a sliding window's period. Its permits count until one period after its end.
///
/// Its id has, from the lowest bit up: the number (34 bits), the period (25 bits), and a constant (5 bits). So any node
/// can find the other segments of a count, without the quota. Frames and snapshots contain the id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Segment {
    /// The period of the window, in seconds.
    pub(crate) period: u32,
    /// The number of earlier segments since 1970.
    pub(crate) number: u64,
}

impl Segment {
    pub(crate) const PER_PERIOD: u64 = 10;
    const NUMBER_BITS: u32 = 34;
    const PERIOD_BITS: u32 = 25;
    /// It differs from the highest bits of all other ids.
    const MARK: u64 = 0x0d;

    /// Returns the segment that contains the time `wall`, counted from 1970.
    pub(crate) fn at(wall: Duration, period: u32) -> Self {
        let tenths = wall.as_secs() * Self::PER_PERIOD + u64::from(wall.subsec_millis()) * Self::PER_PERIOD / 1_000;
        Self { period, number: tenths / u64::from(period) }
    }

    /// Returns the segment with this id, or `None` if the id is of another window.
    #[inline]
    pub(crate) const fn of(id: WindowId) -> Option<Self> {
        let high = id.raw() >> Self::NUMBER_BITS;
        let number = id.raw() & ((1 << Self::NUMBER_BITS) - 1);
        let period = high ^ Self::MARK << Self::PERIOD_BITS;
        let is_valid = period >= Quota::MIN_SLIDING.as_secs()
            && period <= Quota::MAX_WINDOW.as_secs()
            && number * period < Self::PER_PERIOD << Self::NUMBER_BITS;
        if is_valid { Some(Self { period: period as u32, number }) } else { None }
    }

    #[inline]
    pub(crate) const fn id(self) -> WindowId {
        WindowId::from_raw((Self::MARK << Self::PERIOD_BITS | self.period as u64) << Self::NUMBER_BITS | self.number)
    }

    /// Returns the number by which a decision names the segment; see [`Schedule::identify`].
    pub(crate) fn tag(self) -> u32 {
        Schedule::Sliding(self.period).tag_of(self.number as u32)
    }

    pub(crate) const fn length(self) -> Duration {
        Self { number: 0, ..self }.end()
    }

    /// Returns the end, counted from 1970.
    pub(crate) const fn end(self) -> Duration {
        Duration::from_millis((self.number + 1) * self.period as u64 * (1_000 / Self::PER_PERIOD))
    }

    /// Returns when the permits stop counting.
    pub(crate) const fn expiry(self) -> Duration {
        Self { number: self.number + Self::PER_PERIOD, ..self }.end()
    }

    /// Returns the carrier for a period. Kinds below an hour are summed, and a summer would find each segment quiet.
    pub(super) const fn carrier(period: u32) -> Window {
        if period <= 60 { Window::Hour } else { Window::covering(period) }
    }
}

impl Quota {
    /// The shortest period of a sliding window: ten seconds.
    pub const MIN_SLIDING: Duration = Duration::from_secs(10);

    /// Returns a quota of at most `count` permits in any `period`: a
    /// [sliding window](crate::guide::quotas#sliding-windows). A permit returns after 1 to 1.1 periods.
    ///
    /// ```
    /// use peerlimit::Quota;
    /// use std::time::Duration;
    ///
    /// const SEARCH: Quota = Quota::per_sliding(100, Duration::from_mins(15));
    /// assert_eq!("100 per sliding 15m".parse(), Ok(SEARCH));
    /// ```
    ///
    /// # Panics
    ///
    /// Panics if [`Quota::sliding`] would return an error. In a constant, this is a compile error.
    #[doc(alias = "sliding window")]
    #[track_caller]
    pub const fn per_sliding(count: u64, period: Duration) -> Self {
        Self::expect_valid(Self::sliding(count, period))
    }

    /// Returns the same quota as [`per_sliding`](Self::per_sliding), for values that are known only at run time.
    ///
    /// # Errors
    ///
    /// Returns an error unless `count` is from 1 to [`MAX_BURST`](Self::MAX_BURST), and `period` is whole seconds, from
    /// [`MIN_SLIDING`](Self::MIN_SLIDING) to [`MAX_WINDOW`](Self::MAX_WINDOW).
    pub const fn sliding(count: u64, period: Duration) -> Result<Self, QuotaError> {
        let seconds = period.as_secs();
        if period.subsec_nanos() != 0 || seconds < Self::MIN_SLIDING.as_secs() || seconds > Self::MAX_WINDOW.as_secs() {
            return Err(QuotaError::SlidingPeriod { period });
        }
        Self::in_windows(count, Schedule::Sliding(seconds as u32))
    }

    /// Returns whether the quota is for a [sliding window](Self::per_sliding).
    #[inline]
    pub const fn is_sliding(&self) -> bool {
        Schedule::is_sliding(self.calendar_word())
    }
}
