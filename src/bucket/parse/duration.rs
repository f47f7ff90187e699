//! Durations in settings. They are read like the period of a quota, and may also have months and years.

use std::time::Duration;

use super::{Decimal, Problem, Reader, is_name};

/// The length of a month in a duration: 30.44 days.
pub const MONTH: Duration = Duration::from_secs(2_630_016);
/// The length of a year in a duration: 365.25 days.
pub const YEAR: Duration = Duration::from_secs(31_557_600);
const MAX_YEARS: u32 = 20_000;

/// Parses a duration in lower case, whose numbers have no separators. The error is its cause.
pub(crate) fn parse(text: &str) -> Result<Duration, String> {
    let mut reader = Reader(text);
    let nanos = match reader.nanos(Reader::plain_number, Reader::any_unit) {
        Ok(Some(nanos)) if reader.0.trim().is_empty() => nanos,
        Ok(None) => return Err("expected to find a number".into()),
        Ok(_) => return Err(format!("found the unparsed input {:?}", reader.0.trim())),
        Err(Problem::Order(_)) => return Err("the units must go from largest to smallest".into()),
        Err(Problem::Ambiguous(cause)) => return Err(cause.into()),
        Err(_) => return Err("expected to find units, which make a whole number of nanoseconds".into()),
    };
    if nanos > (YEAR * MAX_YEARS).as_nanos() {
        return Err(format!("it is too big, must be at most {MAX_YEARS} years"));
    }
    Ok(Duration::from_nanos_u128(nanos))
}

impl<'a> Reader<'a> {
    /// Like [`Self::number`], but a point always begins the decimals, as in protobuf's `1.500s`.
    fn plain_number(&mut self) -> Result<Option<Decimal>, Problem<'a>> {
        let whole = self.digits();
        if whole.is_empty() {
            return Ok(None);
        }
        let has_decimals = self.0.strip_prefix('.').is_some_and(|rest| !rest.starts_with(char::is_whitespace));
        let decimals = if has_decimals && self.symbol(&['.']) { self.digits() } else { "" };
        let number = [whole, decimals].concat().parse().ok().zip(10_u64.checked_pow(decimals.len() as u32));
        let (digits, scale) = number.ok_or(Problem::Ambiguous("a number is too big, or has too many decimals"))?;
        Ok(Some(Decimal { digits, scale }))
    }

    fn any_unit(&mut self) -> Result<u64, Problem<'a>> {
        for (names, length) in [(["mo", "mon", "month"], MONTH), (["y", "yr", "year"], YEAR)] {
            if self.word_if(|word| names.iter().any(|name| is_name(word, name))).is_some() {
                return Ok(length.as_nanos() as u64);
            }
        }
        self.unit()
    }
}
