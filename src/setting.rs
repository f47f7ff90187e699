//! The error for an invalid setting, and the encodings of files with settings.

use std::{fmt::Debug, ops::RangeInclusive};

use zeroize::Zeroizing;

/// A setting has an invalid value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field} is {value}, must be {bounds}")]
#[non_exhaustive]
pub struct InvalidSetting {
    /// The name of the setting.
    pub field: String,
    /// The invalid value, or a description of the problem. A store's address is left out if it may contain a password.
    pub value: String,
    /// A description of the valid values, such as `from 10ms to 1s`.
    pub bounds: String,
}

impl InvalidSetting {
    pub(crate) fn new(field: impl Into<String>, value: impl Into<String>, bounds: impl Into<String>) -> Self {
        Self { field: field.into(), value: value.into(), bounds: bounds.into() }
    }

    pub(crate) fn check(field: &str, value: impl Debug, is_valid: bool, bounds: impl Into<String>) -> Result<(), Self> {
        if is_valid { Ok(()) } else { Err(Self::new(field, format!("{value:?}"), bounds)) }
    }

    pub(crate) fn check_range<T: Debug + PartialOrd>(
        field: &str,
        value: T,
        range: RangeInclusive<T>,
    ) -> Result<(), Self> {
        Self::check(field, &value, range.contains(&value), format!("from {:?} to {:?}", range.start(), range.end()))
    }
}

/// Decodes a text file: UTF-16 if it has such a byte order mark, as files from Windows PowerShell do, or else UTF-8.
///
/// Invalid bytes become U+FFFD, so that a comment in another encoding does no harm. The text may hold secrets, so its
/// buffer never grows, and is overwritten when it is dropped.
pub(crate) fn decode_text(bytes: &[u8]) -> Zeroizing<String> {
    let mut decoder = encoding_rs::UTF_8.new_decoder();
    // The bound is `None` only for more bytes than fit into memory.
    let mut text = Zeroizing::new(String::with_capacity(decoder.max_utf8_buffer_length(bytes.len()).unwrap_or(0)));
    let (result, ..) = decoder.decode_to_string(bytes, &mut text, true);
    debug_assert_eq!(result, encoding_rs::CoderResult::InputEmpty);
    text
}
