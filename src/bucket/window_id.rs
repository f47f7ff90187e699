//! The identity of a window. Frames and snapshots contain it, so it is a stored format.
//!
//! The window's kind and expiry replace the last 48 bits of the digest. Rules and owners depend only on the first 64.
//! So nodes need no reset message, any node can tell when a count expires, and a wrong clock touches other keys.
//!
//! Updates and tiers name only the kinds of calendar windows. So a fixed window uses the shortest kind that is long
//! enough, its *carrier*: a window of 15 minutes is sent as an hour, but with its own expiry. Another 16 bits of the
//! digest separate the fixed windows that have the same carrier and expiry. Nodes never send a fixed window's length or
//! start, so customers with different starts can share a tier. An exact request includes its limit for the owner.

use std::ops::Range;

use super::{Segment, Window, window::HOUR};

const QUARTER_HOUR: i64 = 15 * 60;

/// The identity of one window. The digest of a key's count contains it, so each window has separate keys, and any node
/// can tell when a count expires.
///
/// From the lowest bit up: the variant (16 bits), the expiry as a Unix time (35 bits), the kind (3 bits), and a constant
/// (10 bits). A calendar window has the variant 0, and expires at its end.
///
/// A fixed window has the kind that [covers](Window::covering) it, its *carrier*. So a node that knows only calendar
/// windows holds its counts too. The variant separates fixed windows with the same carrier and expiry.
///
/// The id of a [`Segment`] has another layout.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WindowId(u64);

impl WindowId {
    const VARIANT_BITS: u32 = 16;
    pub(super) const EXPIRY_BITS: u32 = 35;
    const MARK: u64 = 0x2d7;
    /// Long fixed windows expire at this second of an hour, which is midnight in no time zone.
    const FIXED_EXPIRY: i64 = 3 * QUARTER_HOUR;

    pub(crate) const fn new(kind: Window, expiry: i64) -> Self {
        let expiry = expiry.cast_unsigned() & ((1 << Self::EXPIRY_BITS) - 1);
        Self(((Self::MARK << 3 | kind.code()) << Self::EXPIRY_BITS | expiry) << Self::VARIANT_BITS)
    }

    /// Returns the id of a fixed window that is no calendar window.
    ///
    /// Windows of one length never have the same id. Others with one expiry do with a probability of 1 in 65,521.
    pub(super) fn of_fixed(window: &Range<i64>) -> Self {
        let length = window.end - window.start;
        let delay = (Self::FIXED_EXPIRY - window.end).rem_euclid(Self::grain(length));
        // Both factors are primes, and the first is above every delay.
        let variant = 1 + (length * 3_607 + delay) % 65_521;
        Self(Self::new(Window::covering(length as u32), window.end + delay).0 | variant.cast_unsigned())
    }

    /// Returns the distance between the times at which fixed windows of this length can expire. It is at most the length.
    pub(super) const fn grain(length: i64) -> i64 {
        match length {
            ..QUARTER_HOUR => 1,
            QUARTER_HOUR..=HOUR => QUARTER_HOUR,
            _ => HOUR,
        }
    }

    /// Also accepts the result of [`WindowId::mixed_with`], whose variant is arbitrary.
    pub(crate) const fn from_raw(raw: u64) -> Self {
        Self(raw)
    }

    pub(crate) const fn raw(self) -> u64 {
        self.0
    }

    /// Returns the last 64 bits of a count's digest, from those of the key's digest.
    #[inline]
    pub(crate) const fn mixed_with(self, of_key: u64) -> u64 {
        self.0 ^ of_key & ((1 << Self::VARIANT_BITS) - 1)
    }

    /// Returns the kind, or `None` if no window has this id.
    pub(crate) fn kind(self) -> Option<Window> {
        Window::from_code((self.0 >> (Self::VARIANT_BITS + Self::EXPIRY_BITS)) ^ (Self::MARK << 3))
            .or_else(|| Some(Segment::carrier(Segment::of(self)?.period)))
    }

    /// Returns the kind of a calendar window, or `None` for any other window.
    #[cfg(feature = "redis")]
    pub(crate) fn calendar_kind(self) -> Option<Window> {
        self.kind().filter(|_| self.0.trailing_zeros() >= Self::VARIANT_BITS)
    }

    /// Returns the Unix time from which the counts are no longer needed. It is less than an hour after the window's end.
    pub(crate) const fn expiry(self) -> i64 {
        if let Some(segment) = Segment::of(self) {
            return segment.expiry().as_secs().cast_signed() + (segment.expiry().subsec_nanos() != 0) as i64;
        }
        (self.0 >> Self::VARIANT_BITS & ((1 << Self::EXPIRY_BITS) - 1)).cast_signed()
    }

    /// Like [`WindowId::kind`], but also checks that a window of this kind can have the expiry.
    pub(crate) fn plausible_kind(self) -> Option<Window> {
        // The offset of every time zone is a multiple of 15 minutes, since 1980.
        self.kind()
            .filter(|kind| *kind <= Window::Hour || self.expiry() % QUARTER_HOUR == 0 || Segment::of(self).is_some())
    }

    /// Returns whether this is a day, week, month or year of the calendar, in any time zone.
    pub(crate) fn ends_at_a_midnight(self) -> bool {
        self.kind() >= Some(Window::Day) && self.expiry() % HOUR != Self::FIXED_EXPIRY && Segment::of(self).is_none()
    }
}
