//! Durations as operators write them: in settings, and in the server's flags and admin requests.

use std::time::Duration;

use jiff::{SpanRelativeTo, fmt::friendly::SpanParser};

/// The length of a month in a duration: 30.44 days.
pub const MONTH: Duration = Duration::from_secs(2_630_016);
/// The length of a year in a duration: 365.25 days.
pub const YEAR: Duration = Duration::from_secs(31_557_600);

/// Parses a duration such as `200ms` or `1h 30min`, in upper or lower case.
///
/// # Errors
///
/// Returns a message that quotes the text, if the text is no duration or is ambiguous.
pub fn parse(text: &str) -> Result<Duration, String> {
    if text.split(|char: char| !char.is_alphabetic()).any(|unit| unit == "M") {
        return Err(format!("{text:?} is ambiguous: M can mean minutes or months; write \"min\" or \"months\""));
    }
    if text.contains(',') {
        return Err(format!(
            "{text:?} is ambiguous: a comma can separate decimals or thousands; write \"1.5s\" or \"1500ms\""
        ));
    }
    let mut plain = String::new();
    for word in text.to_lowercase().split_whitespace() {
        // Groups of three digits belong to one number, as in "600 000 ms".
        let is_group = word.bytes().take_while(u8::is_ascii_digit).count() == 3;
        let continues_number = is_group && plain.ends_with(|char: char| char.is_ascii_digit());
        plain.extend([if continues_number { "" } else { " " }, word]);
    }
    length(plain.trim()).map_err(|error| {
        let cause = error.to_string().replace("failed to parse input in the \"friendly\" duration format: ", "");
        format!("{text:?} is not a duration such as \"200ms\" or \"1h 30m\": {cause}")
    })
}

fn length(text: &str) -> Result<Duration, jiff::Error> {
    let span = SpanParser::new().parse_span(if text == "0" { "0s" } else { text })?;
    if span.is_negative() {
        return Err(jiff::Error::from_args(format_args!("it is negative")));
    }
    // jiff gives months and years a length only in a calendar.
    let rest = span.years(0).months(0).to_duration(SpanRelativeTo::days_are_24_hours())?.unsigned_abs();
    Ok(YEAR * span.get_years().unsigned_abs().into() + MONTH * span.get_months().unsigned_abs() + rest)
}
