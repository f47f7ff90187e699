//! Windows as text: their lengths, starts and time zones.

use std::{fmt, ops::RangeInclusive, time::Duration};

use crate::bucket::{
    Fixed, Quota, QuotaError, Window,
    window::{DAY, HOUR, month_of, start_of_month},
};

use super::{Per, Problem, Reader, is_name, write_period};

pub(super) const FORM_OF_START: &str =
    "the start must be a valid date, or a time with Z or an offset, as in 2027-01-31T12:00:00Z";

/// The length of a fixed window.
pub(super) enum Length {
    Time(Duration),
    Months(u32),
}

impl Length {
    pub(super) fn quota(self, count: u64) -> Result<Quota, QuotaError> {
        match self {
            Self::Time(length) => Quota::fixed(count, length),
            Self::Months(months) => Quota::fixed_months(count, months),
        }
    }
}

/// Writes the length and the start.
impl fmt::Display for Fixed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.months() {
            Some(1) => f.write_str("month")?,
            Some(12) => f.write_str("year")?,
            Some(months) => write!(f, "{months} months")?,
            None => write_length(self.seconds, f)?,
        }
        let start @ 1.. = i64::from(self.start) else { return Ok(()) };
        let month = month_of(start);
        let year = 1970 + month / 12;
        let day = (start - start_of_month(month)) / DAY + 1;
        let month = month % 12 + 1;
        let hour = start / HOUR % 24;
        let minute = start / 60 % 60;
        let second = start % 60;
        write!(f, " from {year}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}Z")
    }
}

/// Writes a length such as `15m`, or `hour` for a single unit.
pub(super) fn write_length(seconds: u32, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    match Window::covering(seconds) {
        unit if unit <= Window::Day && unit.seconds() == i64::from(seconds) => f.write_str(unit.name()),
        _ => write_period(Duration::from_secs(seconds.into()), f),
    }
}

impl<'a> Reader<'a> {
    /// Reads the rest of a calendar window, such as `month` or `day in Europe/Berlin`.
    pub(super) fn calendar(&mut self) -> Result<Per<'a>, Problem<'a>> {
        self.symbol(&['-', '_']);
        let word = self.word_if(|_| true).unwrap_or_default();
        let cause = "a calendar window is one second, minute, hour, day, week, month or year; for other lengths, write \
                     \"100 per fixed 15m\"";
        let window = Window::ALL.into_iter().find(|window| is_name(word, window.name()));
        let window = window.ok_or(Problem::Ambiguous(cause))?;
        let day = self.start_day()?;
        let zone = self.zone();
        Ok(Per::Window(window, if day.is_some() { day } else { self.start_day()? }, zone))
    }

    /// Reads the rest of a fixed window, such as `15m` or `3 months from 2027-01-31T12:00:00Z`.
    pub(super) fn fixed(&mut self) -> Result<Per<'a>, Problem<'a>> {
        let length = self.length()?;
        let zone = self.zone();
        if !self.clause(&["from", "starting", "starts", "start", "beginning", "since"]) {
            return Ok(Per::Fixed(length, 0, zone));
        }
        self.keyword(&["at", "on", "from"]);
        let start = self.instant().ok_or(Problem::Start(self.0))?;
        Ok(Per::Fixed(length, start, if zone == "UTC" { self.zone() } else { zone }))
    }

    /// Reads the rest of a sliding window.
    pub(super) fn sliding(&mut self) -> Result<Per<'a>, Problem<'a>> {
        let cause = match self.length()? {
            Length::Months(_) => "months and years differ in length; write days, as in \"1000 per sliding 30d\"",
            _ if self.clause(&["from", "starting", "in"]) => "a sliding window has neither a start nor a time zone",
            Length::Time(period) => return Ok(Per::Sliding(period)),
        };
        Err(Problem::Ambiguous(cause))
    }

    /// Reads the length of a window, such as `15m`, `3 months` or `window of 1h`.
    fn length(&mut self) -> Result<Length, Problem<'a>> {
        self.symbol(&['-', '_']);
        if self.keyword(&["window"]) {
            self.keyword(&["of"]);
        }
        let mut ahead = Self(self.0);
        let digits = ahead.digits();
        let word = ahead.word_if(|_| true).unwrap_or_default();
        let units = [("mo", 1), ("mon", 1), ("month", 1), ("quarter", 3), ("y", 12), ("yr", 12), ("year", 12)];
        let length = match units.into_iter().find(|(name, _)| is_name(word, name)) {
            Some((_, months)) => {
                let number: u32 =
                    if digits.is_empty() { 1 } else { digits.parse().map_err(|_| Problem::Form(self.0))? };
                *self = ahead;
                Length::Months(number.saturating_mul(months))
            }
            None => Length::Time(self.period()?),
        };
        self.keyword(&["window"]);
        Ok(length)
    }

    /// Reads a date in UTC, or an instant as RFC 3339 and databases write it. Returns its Unix time, cut to a second.
    fn instant(&mut self) -> Option<i64> {
        let month = (self.field(4, 0..=9_999)? - 1970) * 12 + self.field_after('-', 1..=12)? - 1;
        let days = (start_of_month(month + 1) - start_of_month(month)) / DAY;
        let midnight = start_of_month(month) + (self.field_after('-', 1..=days)? - 1) * DAY;
        if !self.symbol(&['T', 't']) && Self(self.0).digits().is_empty() {
            return Some(midnight);
        }
        let mut time = self.field(2, 0..=23)? * HOUR + self.field_after(':', 0..=59)? * 60;
        if self.symbol(&[':']) {
            // Unix time has no leap seconds.
            time += self.field(2, 0..=60)?.min(59);
            if self.symbol(&['.']) {
                self.digits();
            }
        }
        Some(midnight + time - self.offset()?)
    }

    /// Reads an offset such as `Z`, `+01:00`, `-0530` or `+01`. Returns the seconds by which it is ahead of UTC.
    fn offset(&mut self) -> Option<i64> {
        if self.keyword(&["z", "utc"]) {
            return Some(0);
        }
        let sign = if self.symbol(&['-', '−']) { -1 } else { self.symbol(&['+']).then_some(1)? };
        let hours = self.field(2, 0..=23)?;
        let has_minutes = self.symbol(&[':']) || !Self(self.0).digits().is_empty();
        Some(sign * (hours * HOUR + if has_minutes { self.field(2, 0..=59)? * 60 } else { 0 }))
    }

    /// Reads a number with this many digits.
    fn field(&mut self, digits: usize, range: RangeInclusive<i64>) -> Option<i64> {
        let number = Self(self.0).digits().get(..digits)?.parse().ok().filter(|number| range.contains(number))?;
        self.0 = &self.0.trim_start()[digits..];
        Some(number)
    }

    fn field_after(&mut self, separator: char, range: RangeInclusive<i64>) -> Option<i64> {
        self.symbol(&[separator]).then(|| self.field(2, range))?
    }

    fn zone(&mut self) -> &'a str {
        if !self.clause(&["in"]) {
            self.clause(&["utc"]);
            return "UTC";
        }
        let (zone, rest) = self.split(|char| !char.is_whitespace() && !",;".contains(char));
        self.0 = rest;
        zone
    }

    /// Reads a start day, such as `from day 15` or `starting on the 15th`, if one follows.
    fn start_day(&mut self) -> Result<Option<u64>, Problem<'a>> {
        if !self.clause(&["from", "starting", "starts", "start", "beginning", "on"]) {
            return Ok(None);
        }
        for words in [&["on", "from"][..], &["the"], &["day"]] {
            self.keyword(words);
        }
        let text = self.0;
        let digits = self.digits();
        if self.keyword(&["at"]) || (digits.len() == 4 && self.symbol(&['-'])) {
            let cause =
                "a start instant needs a fixed window, as in \"1000 per fixed month from 2027-01-31T12:00:00Z\"";
            return Err(Problem::Ambiguous(cause));
        }
        let day = digits.parse().map_err(|_| Problem::Form(text))?;
        self.keyword(&["st", "nd", "rd", "th"]);
        Ok(Some(day))
    }

    /// Like [`Reader::keyword`], for a word that may follow a comma.
    fn clause(&mut self, words: &[&str]) -> bool {
        let mut ahead = Self(self.0);
        ahead.symbol(&[',']);
        ahead.keyword(words).then(|| *self = ahead).is_some()
    }
}
