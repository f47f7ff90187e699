//! Quotas as text: parsing and formatting.

#[cfg(feature = "config")]
pub(crate) mod duration;
mod serialized;
mod windows;

use std::{fmt, str::FromStr, time::Duration};

use crate::time_zones::TimeZoneError;

use super::{Quota, QuotaError, Schedule, Start, Window};

const SECOND: u64 = 1_000_000_000;
const DAY: u64 = 24 * 60 * 60 * SECOND;

/// The longest text of a quota, in bytes.
const MAX_TEXT: usize = 256;

/// The units in which periods are written: the symbol, the length in nanoseconds, and other names. Longest first.
const UNITS: [(&str, u64, &[&str]); 7] = [
    ("d", DAY, &["day"]),
    ("h", 60 * 60 * SECOND, &["hr", "hour"]),
    ("m", 60 * SECOND, &["min", "minute"]),
    ("s", SECOND, &["sec", "second"]),
    ("ms", SECOND / 1_000, &["msec", "milli", "millisecond"]),
    ("us", SECOND / 1_000_000, &["µs", "μs", "usec", "µsec", "μsec", "micro", "microsecond"]),
    ("ns", 1, &["nsec", "nano", "nanosecond"]),
];

/// Words that may follow the count, also in the plural.
const NOUNS: [&str; 9] = ["r", "req", "request", "permit", "call", "hit", "op", "token", "time"];

/// The reason why a text could not be parsed as a [`Quota`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ParseQuotaError {
    /// The text does not have the form of a quota.
    #[error(
        "{text:?} is not a quota{}; expected COUNT/PERIOD, as in \"100/s\", \"5/10m\" or \"100/s burst 50\", or a \
         window, as in \"100 per fixed 15m\", \"100 per sliding 15m\", \"1000 per calendar day in Europe/Berlin\" \
         or \"1000 per calendar month from day 15\"",
        Self::unread_note(.text)
    )]
    Form {
        /// The text.
        text: String,
    },
    /// The text has the right form, but its values are out of range.
    #[error("{text:?} is not a valid quota{}", hint(.source))]
    Quota {
        /// The text.
        text: String,
        /// The reason why the quota is invalid.
        source: QuotaError,
    },
    /// The text can be read in more than one way.
    #[error("{text:?} is ambiguous{}: {cause}", Self::unread_note(.text))]
    #[non_exhaustive]
    Ambiguous {
        /// The text.
        text: String,
        /// Which part is ambiguous, and how to write it instead.
        cause: &'static str,
    },
    /// The time zone of a calendar window is not available.
    #[error("{text:?} is not a valid quota")]
    #[non_exhaustive]
    TimeZone {
        /// The text.
        text: String,
        /// The reason why the zone is not available.
        source: TimeZoneError,
    },
    /// The text is longer than 256 bytes.
    #[error("quota is {length} bytes long, must be at most {MAX_TEXT}")]
    #[non_exhaustive]
    TooLong {
        /// The length of the text, in bytes.
        length: usize,
    },
}

impl ParseQuotaError {
    /// Returns the words of an error that quote the part of `text` at which reading stops, unless that is all or
    /// nothing. The text is parsed again, because [`Self::Form`] is exhaustive and cannot get a field.
    pub(crate) fn unread_note(text: &str) -> String {
        let reader = Reader::new(text);
        let all = reader.0.trim();
        let Err(Problem::Form(unread) | Problem::Order(unread) | Problem::Start(unread)) = reader.quota() else {
            return String::new();
        };
        let unread = unread.trim();
        if unread.is_empty() || unread == all { String::new() } else { format!(" (cannot read {unread:?})") }
    }
}

fn hint(error: &QuotaError) -> &'static str {
    match error {
        QuotaError::TooSlow { count: 0, .. }
        | QuotaError::Burst { burst: 0 }
        | QuotaError::WindowCount { count: 0 } => {
            " (to refuse every request, add \"refuse all\" to a valid quota, as in \"1/d refuse all\")"
        }
        _ => "",
    }
}

/// Parses `COUNT/PERIOD`, optionally followed by `burst BURST` and then `refuse all`.
///
/// The burst defaults to the count. With `refuse all`, the quota [refuses every request](Quota::refuse_all). Case and
/// spacing make no difference. The text has at most 256 bytes.
///
/// | part | examples |
/// |---|---|
/// | count, burst | `1000`, `1,000`, `1_000`, `1 000`, `1k`, `2.5M`, `1e6`, `1.5e+06` |
/// | rate | `100/s`, `100 per minute`, `100 requests a day`, `100r/s`, `100 rps`, `100 rpm`, `250k TPM` |
/// | period | `s`, `10m`, `1.5h`, `1h 30m`, `2 weeks` |
/// | units | `w`, `d`, `h`, `m`, `s`, `ms`, `us`, `ns`, and names such as `sec`, `min` or `hours` |
/// | burst | `100/s burst 50`, `100/s, burst=50`, `100/s (burst: 50)` |
/// | [calendar window](Quota::per_calendar) | `10000 per calendar month`, `1k/calendar day in Europe/Berlin` |
/// | [start day](Quota::starting_on) of a month, before or after the zone | `from day 15`, `starting on the 15th` |
/// | [fixed window](Quota::per_fixed) | `100 per fixed 15m`, `1000 per fixed 3 months`, `5/fixed year` |
/// | its [start](Quota::starting_at) | `from 2027-01-31T12:00:00Z`, `starting at 2027-01-31 13:00:00.5+01`, `from 2027-01-31` (UTC) |
/// | [sliding window](Quota::per_sliding) | `100 per sliding 15m`, `1000/rolling 24h`, `100 in any 15 minutes` |
///
/// Ambiguous text is rejected: the unit `M` (minutes or months), months and years without `calendar` or `fixed` (their
/// lengths vary), a time without an offset, `1.000` (one or a thousand), and a count that is not a whole number.
///
/// ```
/// use peerlimit::Quota;
///
/// let quota: Quota = "100/s burst 50".parse()?;
/// assert_eq!(quota, Quota::per_second(100).burst(50));
/// assert_eq!("10k per day".parse::<Quota>()?.to_string(), "10000/d");
/// assert!("100/M".parse::<Quota>().is_err());
/// # Ok::<(), peerlimit::ParseQuotaError>(())
/// ```
impl FromStr for Quota {
    type Err = ParseQuotaError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.len() > MAX_TEXT {
            return Err(ParseQuotaError::TooLong { length: text.len() });
        }
        Reader::new(text).quota().map_err(|problem| {
            let text = text.to_owned();
            match problem {
                Problem::Form(_) | Problem::Order(_) => ParseQuotaError::Form { text },
                Problem::Start(_) => ParseQuotaError::Ambiguous { text, cause: windows::FORM_OF_START },
                Problem::Ambiguous(cause) => ParseQuotaError::Ambiguous { text, cause },
                Problem::Range(source) => ParseQuotaError::Quota { text, source },
                Problem::TimeZone(source) => ParseQuotaError::TimeZone { text, source },
            }
        })
    }
}

/// Writes the form that [`FromStr`] parses.
impl fmt::Display for Quota {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.schedule() {
            Some(Schedule::Calendar(window, _)) => {
                write!(f, "{} per calendar {window}", self.count())?;
                self.start_day().filter(|day| *day != 1).map_or(Ok(()), |day| write!(f, " from day {day}"))?;
                self.time_zone().map_or(Ok(()), |zone| write!(f, " in {zone}"))?;
            }
            Some(Schedule::Fixed(fixed)) => write!(f, "{} per fixed {fixed}", self.count())?,
            Some(Schedule::Sliding(seconds)) => {
                write!(f, "{} per sliding ", self.count())?;
                windows::write_length(seconds, f)?;
            }
            None => {
                write!(f, "{}/", self.count())?;
                write_period(self.period(), f)?;
            }
        }
        if self.burst_size() != self.count() {
            write!(f, " burst {}", self.burst_size())?;
        }
        if self.refuses_all() { f.write_str(" refuse all") } else { Ok(()) }
    }
}

/// Writes the period in the largest unit that divides it evenly: `2m` for 120 seconds, but `90s` for 90.
fn write_period(period: Duration, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    let nanos = period.as_nanos();
    let whole = UNITS.iter().find(|(_, unit, _)| nanos.is_multiple_of(u128::from(*unit)));
    let (name, unit) = whole.map_or(("ns", 1), |(name, unit, _)| (*name, *unit));
    match nanos / u128::from(unit) {
        1 => f.write_str(name),
        count => write!(f, "{count}{name}"),
    }
}

/// A [`ParseQuotaError`] without the text.
enum Problem<'a> {
    /// This rest of the text cannot be read.
    Form(&'a str),
    /// The units of this length of time do not go from the largest to the smallest.
    Order(&'a str),
    /// This rest of the text cannot be read as the end of a start instant.
    Start(&'a str),
    Ambiguous(&'static str),
    Range(QuotaError),
    TimeZone(TimeZoneError),
}

/// The part of a quota after its count.
enum Per<'a> {
    Period(Duration),
    /// A calendar window, its start day, and the name of its time zone.
    Window(Window, Option<u64>, &'a str),
    /// A fixed window, its start as a Unix time, and the name of its time zone.
    Fixed(windows::Length, i64, &'a str),
    Sliding(Duration),
}

/// The text that remains to be parsed. Each method skips leading white space.
struct Reader<'a>(&'a str);

impl<'a> Reader<'a> {
    fn new(text: &'a str) -> Self {
        Self(text.trim_start_matches('\u{feff}'))
    }

    fn quota(mut self) -> Result<Quota, Problem<'a>> {
        let count = self.count()?;
        let per = self.per()?;
        self.symbol(&[',', ';']);
        let in_parentheses = self.symbol(&['(']);
        let burst = self.burst()?;
        let is_closed = !in_parentheses || (burst.is_some() && self.symbol(&[')']));
        self.symbol(&[',', ';']);
        let refuses_all = self.keyword(&["refuse"]);
        if refuses_all {
            self.symbol(&['-', '_']);
        }
        if !is_closed || (refuses_all && !self.keyword(&["all"])) || !self.0.trim().is_empty() {
            return Err(Problem::Form(self.0));
        }
        let quota = match per {
            Per::Period(period) => Quota::new(count, period).map_err(Problem::Range)?,
            Per::Sliding(period) => Quota::sliding(count, period).map_err(Problem::Range)?,
            Per::Fixed(length, start, zone) => {
                let quota = length.quota(count).and_then(|quota| Ok(Start::at_second(start)?.applied_to(quota)));
                quota.map_err(Problem::Range)?.with_zone(zone).map_err(Problem::TimeZone)?
            }
            Per::Window(window, day, zone) => {
                let quota = Quota::calendar(count, window).map_err(Problem::Range)?;
                let on = |day| quota.with_start_day(u8::try_from(day).map_err(|_| QuotaError::StartDay { day })?);
                day.map_or(Ok(quota), on).map_err(Problem::Range)?.with_zone(zone).map_err(Problem::TimeZone)?
            }
        };
        let quota = burst.map_or(Ok(quota), |burst| quota.with_burst(burst)).map_err(Problem::Range)?;
        Ok(if refuses_all { quota.refuse_all() } else { quota })
    }

    fn burst(&mut self) -> Result<Option<u64>, Problem<'a>> {
        if self.keyword(&["with"]) {
            self.keyword(&["a"]);
            if !self.keyword(&["burst"]) {
                return Err(Problem::Form(self.0));
            }
        } else if !self.keyword(&["burst"]) {
            return Ok(None);
        }
        if !self.symbol(&['=', ':']) {
            self.keyword(&["of"]);
        }
        self.count().map(Some)
    }

    /// Reads a whole number, which may end in `k`, `M` or an exponent.
    fn count(&mut self) -> Result<u64, Problem<'a>> {
        let text = self.0;
        let number = self.number()?.ok_or(Problem::Form(text))?;
        let factor = if self.keyword(&["k", "thousand"]) {
            1_000
        } else if self.keyword(&["m", "million"]) {
            1_000_000
        } else if self.keyword(&["e"]) {
            // Helm writes a million as `1e+06`.
            self.symbol(&['+']);
            let exponent = self.digits().parse().map_err(|_| Problem::Form(text))?;
            10_u64.checked_pow(exponent).ok_or(Problem::Form(text))?
        } else {
            1
        };
        let cause = "permits are whole numbers; for half a permit per second, write \"1/2s\"";
        u64::try_from(number.times(factor).ok_or(Problem::Ambiguous(cause))?).map_err(|_| Problem::Form(text))
    }

    /// Reads the rest of the rate after the count, such as `/10m`, `requests per day` or `rps`.
    fn per(&mut self) -> Result<Per<'a>, Problem<'a>> {
        for (names, seconds) in [
            (["rps", "qps", "tps"], 1),
            (["rpm", "qpm", "tpm"], 60),
            (["rph", "qph", "tph"], 3_600),
            (["rpd", "qpd", "tpd"], 86_400),
        ] {
            if self.keyword(&names) {
                return Ok(Per::Period(Duration::from_secs(seconds)));
            }
        }
        self.word_if(|word| NOUNS.iter().any(|noun| is_name(word, noun)));
        if !self.symbol(&['/']) && !self.keyword(&["per", "a", "an", "every", "in"]) {
            return Err(Problem::Form(self.0));
        }
        if self.keyword(&["calendar"]) {
            self.calendar()
        } else if self.keyword(&["fixed"]) {
            self.fixed()
        } else if self.keyword(&["sliding", "rolling", "any"]) {
            self.sliding()
        } else {
            self.period().map(Per::Period)
        }
    }

    /// Reads a period, such as `10m` or `day`.
    fn period(&mut self) -> Result<Duration, Problem<'a>> {
        let Some(nanos) = self.nanos(Self::number, Self::unit)? else { return self.unit().map(Duration::from_nanos) };
        // A period that overflows is replaced by `u64::MAX` nanoseconds, which `Quota::new` rejects.
        Ok(Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX)))
    }

    /// Reads numbers with their units, such as `1d 1.5h`. Returns their sum in nanoseconds, or `None` if no number follows.
    fn nanos(
        &mut self,
        number: fn(&mut Self) -> Result<Option<Decimal>, Problem<'a>>,
        unit: fn(&mut Self) -> Result<u64, Problem<'a>>,
    ) -> Result<Option<u128>, Problem<'a>> {
        let text = self.0;
        let mut nanos = None::<u128>;
        let mut previous = u64::MAX;
        while let Some(number) = number(self)? {
            let unit = unit(self)?;
            if unit >= previous {
                return Err(Problem::Order(text));
            }
            let part = number.times(unit).ok_or(Problem::Form(text))?;
            (nanos, previous) = (Some(nanos.unwrap_or(0).saturating_add(part)), unit);
        }
        Ok(nanos)
    }

    /// Reads a unit of time. Returns its length in nanoseconds.
    fn unit(&mut self) -> Result<u64, Problem<'a>> {
        let text = self.0;
        let word = self.word_if(|_| true).unwrap_or_default();
        let is = |symbol: &str, names: &[&str]| {
            word.eq_ignore_ascii_case(symbol) || names.iter().any(|name| is_name(word, name))
        };
        if word == "M" {
            Err(Problem::Ambiguous(
                "M can mean minutes or months; write \"min\" or \"30d\", or \"months\" in a fixed window",
            ))
        } else if is("mo", &["mon", "month"]) {
            Err(Problem::Ambiguous(
                "months differ in length; write \"1000 per calendar month\", or a number of days, as in \"1000/30d\"",
            ))
        } else if is("y", &["yr", "year"]) {
            Err(Problem::Ambiguous(
                "years differ in length; write \"1000 per calendar year\", or a number of days, as in \"1000/365d\"",
            ))
        } else if is("w", &["wk", "week"]) {
            Ok(7 * DAY)
        } else {
            let unit = UNITS.iter().find(|(symbol, _, names)| is(symbol, names));
            unit.map(|(_, nanos, _)| *nanos).ok_or(Problem::Form(text))
        }
    }

    /// Reads a number with optional thousands separators and decimals. Returns `None` if no digit follows.
    fn number(&mut self) -> Result<Option<Decimal>, Problem<'a>> {
        let text = self.0;
        let first = self.digits();
        if first.is_empty() {
            return Ok(None);
        }
        let mut groups = Vec::new();
        while let Some(separator) = self.0.chars().next().filter(|char| ".,_'’".contains(*char) || char.is_whitespace())
            && let rest = &self.0[separator.len_utf8()..]
            && rest.starts_with(|char: char| char.is_ascii_digit())
        {
            self.0 = rest;
            groups.push((separator, self.digits()));
        }
        let digits: String = [first].into_iter().chain(groups.iter().map(|(_, digits)| *digits)).collect();
        let may_be_thousands = first.len() <= 3 && !first.starts_with('0');
        let has_one_point = groups.iter().filter(|(separator, _)| *separator == '.').count() == 1;
        let decimals =
            groups.pop_if(|(separator, _)| has_one_point && *separator == '.').map_or(0, |(_, digits)| digits.len());
        let has_exponent = Self(self.0).keyword(&["e"]);
        if may_be_thousands && groups.is_empty() && decimals == 3 && !has_exponent {
            return Err(Problem::Ambiguous(
                "the point can separate decimals or thousands; write the number without it",
            ));
        }
        let is_grouped = |&(separator, digits): &(char, &str)| {
            separator == groups[0].0 && (separator == '_' || (may_be_thousands && digits.len() == 3))
        };
        if !groups.iter().all(is_grouped) {
            let cause = "a separator in a number must stand between groups of three digits; decimals need a point";
            return Err(Problem::Ambiguous(cause));
        }
        let scale = 10_u64.checked_pow(decimals as u32).ok_or(Problem::Form(text))?;
        Ok(Some(Decimal { digits: digits.parse().map_err(|_| Problem::Form(text))?, scale }))
    }

    fn digits(&mut self) -> &'a str {
        let (digits, rest) = self.split(|char| char.is_ascii_digit());
        self.0 = rest;
        digits
    }

    /// Reads the next word if it is one of `words`, in any case.
    fn keyword(&mut self, words: &[&str]) -> bool {
        self.word_if(|word| words.iter().any(|other| word.eq_ignore_ascii_case(other))).is_some()
    }

    fn word_if(&mut self, is_wanted: impl Fn(&str) -> bool) -> Option<&'a str> {
        let (word, rest) = self.split(char::is_alphabetic);
        is_wanted(word).then(|| {
            self.0 = rest;
            word
        })
    }

    /// Reads the next character if it is one of `symbols`.
    fn symbol(&mut self, symbols: &[char]) -> bool {
        self.0.trim_start().strip_prefix(symbols).map(|rest| self.0 = rest).is_some()
    }

    fn split(&self, belongs: fn(char) -> bool) -> (&'a str, &'a str) {
        let text = self.0.trim_start();
        text.split_at(text.find(|char| !belongs(char)).unwrap_or(text.len()))
    }
}

/// Returns whether `word` is `name` or its plural, in any case.
fn is_name(word: &str, name: &str) -> bool {
    word.eq_ignore_ascii_case(name) || word.strip_suffix(['s', 'S']).is_some_and(|stem| stem.eq_ignore_ascii_case(name))
}

/// The number `digits / scale`.
#[derive(Clone, Copy)]
struct Decimal {
    digits: u64,
    scale: u64,
}

impl Decimal {
    /// Returns the product, or `None` if it is not a whole number.
    fn times(self, factor: u64) -> Option<u128> {
        let product = u128::from(self.digits) * u128::from(factor);
        let scale = u128::from(self.scale);
        product.is_multiple_of(scale).then(|| product / scale)
    }
}
