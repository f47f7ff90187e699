//! Times and durations as the server prints them.

use std::time::{Duration, SystemTime};

use peerlimit::config::duration::{MONTH, YEAR};

/// Returns a time since 1970 in the form of RFC 3339, in UTC and in whole seconds: `2027-01-31T12:00:00Z`.
pub fn date(time: SystemTime) -> String {
    let since_1970 = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    // A `jiff::Timestamp` ends before the last day of 9999, which certificates use.
    format!("{:.0}Z", jiff::civil::datetime(1970, 1, 1, 0, 0, 0, 0).saturating_add(since_1970))
}

/// Returns a duration in whole milliseconds, in a form that flags accept too: `2days 1h 30s`.
pub fn duration(duration: Duration) -> String {
    let units = [
        (YEAR, "year", "years"),
        (MONTH, "month", "months"),
        (Duration::from_hours(24), "day", "days"),
        (Duration::from_hours(1), "h", "h"),
        (Duration::from_mins(1), "m", "m"),
        (Duration::from_secs(1), "s", "s"),
        (Duration::from_millis(1), "ms", "ms"),
    ];
    let mut rest = duration.as_millis();
    let mut parts = Vec::new();
    for (unit, singular, plural) in units {
        match rest / unit.as_millis() {
            0 => {}
            1 => parts.push(format!("1{singular}")),
            count => parts.push(format!("{count}{plural}")),
        }
        rest %= unit.as_millis();
    }
    if parts.is_empty() { "0s".to_owned() } else { parts.join(" ") }
}
