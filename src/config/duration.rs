//! Durations as operators write them: in settings, and in the server's flags and admin requests.
//!
//! humantime is no longer maintained. It stays because its grammar of durations is that of existing settings.

use std::time::Duration;

/// Parses a duration such as `200ms` or `1h 30min`, in upper or lower case.
///
/// # Errors
///
/// Returns a message that quotes the text, if the text is no duration or is ambiguous.
pub fn parse(text: &str) -> Result<Duration, String> {
    if text.split(|char: char| !char.is_alphabetic()).any(|unit| unit == "M") {
        return Err(format!("{text:?} is ambiguous: M can mean minutes or months; write \"min\" or \"months\""));
    }
    let words: Vec<_> = text.split_whitespace().collect();
    // `humantime` would read "1 30m" as 130 minutes. Only groups of three digits belong to one number.
    let digits = |word: &str| word.bytes().take_while(u8::is_ascii_digit).count();
    let lacks_unit =
        |[word, next]: &[&str; 2]| word.ends_with(|char: char| char.is_ascii_digit()) && !matches!(digits(next), 0 | 3);
    let parsed = match words.array_windows().any(lacks_unit) {
        true => Err("a number has no unit".to_owned()),
        false => humantime::parse_duration(&words.join(" ").to_lowercase()).map_err(|error| error.to_string()),
    };
    parsed
        .map_err(|error| format!("{text:?} is not a duration; expected a number and a unit, as in \"200ms\": {error}"))
}
