//! Quotas as text: parsing and formatting.

use std::{fmt, str::FromStr, time::Duration};

use super::{Quota, QuotaError};

const SECOND: u64 = 1_000_000_000;

/// Units of time and their lengths in nanoseconds, longest first.
const UNITS: [(&str, u64); 7] = [
    ("d", 24 * 60 * 60 * SECOND),
    ("h", 60 * 60 * SECOND),
    ("m", 60 * SECOND),
    ("s", SECOND),
    ("ms", SECOND / 1_000),
    ("us", SECOND / 1_000_000),
    ("ns", 1),
];

/// The reason why a text could not be parsed as a [`Quota`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ParseQuotaError {
    /// The text does not have the form of a quota.
    #[error("{text:?} is not a quota; expected COUNT/PERIOD, as in \"100/s\", \"5/10m\" or \"100/s burst 50\"")]
    Form {
        /// The text.
        text: String,
    },
    /// The text has the right form, but its values are out of range.
    #[error("{text:?} is not a valid quota")]
    Quota {
        /// The text.
        text: String,
        /// The reason why the quota is invalid.
        source: QuotaError,
    },
}

/// Parses `COUNT/PERIOD`, optionally followed by ` burst BURST` and then ` refuse all`.
///
/// The burst defaults to the count. With `refuse all`, the quota [refuses every request](Quota::refuse_all). A period
/// is one of the units `d`, `h`, `m`, `s`, `ms`, `us` and `ns`, optionally preceded by a number, as in `10m`.
///
/// ```
/// use peerlimit::Quota;
///
/// let quota: Quota = "100/s burst 50".parse()?;
/// assert_eq!(quota, Quota::per_second(100).burst(50));
/// assert_eq!("5/10m".parse::<Quota>()?.to_string(), "5/10m");
/// assert!("100 per second".parse::<Quota>().is_err());
/// # Ok::<(), peerlimit::ParseQuotaError>(())
/// ```
impl FromStr for Quota {
    type Err = ParseQuotaError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let form = || ParseQuotaError::Form { text: text.to_owned() };
        let invalid = |source| ParseQuotaError::Quota { text: text.to_owned(), source };
        let (rest, refuses_all) = match text.strip_suffix(" refuse all") {
            Some(rest) => (rest, true),
            None => (text, false),
        };
        let (rate, burst) = match rest.split_once(" burst ") {
            Some((rate, burst)) => (rate, Some(number(burst).ok_or_else(form)?)),
            None => (rest, None),
        };
        let (count, period) = rate.split_once('/').ok_or_else(form)?;
        let (count, period) = (number(count).ok_or_else(form)?, read_period(period).ok_or_else(form)?);
        let mut quota = Self::new(count, period).map_err(invalid)?;
        if let Some(burst) = burst {
            quota = quota.with_burst(burst).map_err(invalid)?;
        }
        Ok(if refuses_all { quota.refuse_all() } else { quota })
    }
}

/// Writes the form that [`FromStr`] parses.
impl fmt::Display for Quota {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/", self.count())?;
        write_period(self.period(), f)?;
        if self.burst_size() != self.count() {
            write!(f, " burst {}", self.burst_size())?;
        }
        if self.refuses_all() { f.write_str(" refuse all") } else { Ok(()) }
    }
}

/// Parses a number that consists only of digits, without a sign or white space.
fn number(text: &str) -> Option<u64> {
    if text.bytes().all(|byte| byte.is_ascii_digit()) { text.parse().ok() } else { None }
}

fn read_period(text: &str) -> Option<Duration> {
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    let (count, unit) = text.split_at(digits);
    let (_, nanos) = UNITS.iter().find(|(name, _)| *name == unit)?;
    let count = if count.is_empty() { 1 } else { number(count)? };
    // A period that overflows is replaced by `u64::MAX` nanoseconds, which `Quota::new` rejects.
    Some(Duration::from_nanos(count.saturating_mul(*nanos)))
}

/// Writes the period in the largest unit that divides it evenly: `2m` for 120 seconds, but `90s` for 90.
fn write_period(period: Duration, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    let nanos = period.as_nanos();
    let whole = UNITS.iter().find(|(_, unit)| nanos.is_multiple_of(u128::from(*unit)));
    let (name, unit) = whole.copied().unwrap_or(("ns", 1));
    match nanos / u128::from(unit) {
        1 => f.write_str(name),
        count => write!(f, "{count}{name}"),
    }
}
