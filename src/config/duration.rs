//! Durations as operators write them: in settings, and in the server's flags and admin requests.

use std::time::Duration;

use crate::bucket::duration;

pub use duration::{MONTH, YEAR};

/// Parses a duration such as `200ms`, `1.5d`, `1h 30min` or `01:30:00`, in upper or lower case.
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
    length(plain.trim()).map_err(|cause| format!("{text:?} is not a duration such as \"200ms\" or \"1h 30m\": {cause}"))
}

fn length(text: &str) -> Result<Duration, String> {
    if text.starts_with('-') || text.ends_with(" ago") {
        return Err("it is negative".into());
    }
    match text.trim_prefix('+').split(':').collect::<Vec<_>>()[..] {
        ["0"] => Ok(Duration::ZERO),
        [hours, minutes, seconds] => duration::parse(&format!("{hours}h {minutes}m {seconds}s")),
        _ => duration::parse(text.trim_prefix('+')),
    }
}
