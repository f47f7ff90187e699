//! Quotas as strings in the formats of serde.

use std::{error::Error as _, fmt};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};

use crate::bucket::{ParseQuotaError, Quota};

/// Writes the text of [`Display`](fmt::Display). Returns an error if that text would not parse to an equal quota.
impl Serialize for Quota {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let text = self.to_string();
        // The text lacks the name of a time zone that this process has not loaded.
        if text.parse() != Ok(*self) {
            return Err(ser::Error::custom(format_args!("the text {text:?} does not describe this quota completely")));
        }
        serializer.serialize_str(&text)
    }
}

/// Reads a string in any form that [`FromStr`](std::str::FromStr) parses.
///
/// ```
/// use peerlimit::Quota;
///
/// #[derive(serde::Deserialize)]
/// struct Settings {
///     search: Quota,
/// }
///
/// let settings: Settings = serde_json::from_str(r#"{ "search": "100/s burst 50" }"#)?;
/// assert_eq!(settings.search, Quota::per_second(100).burst(50));
/// # Ok::<(), serde_json::Error>(())
/// ```
impl<'de> Deserialize<'de> for Quota {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_str(QuotaVisitor)
    }
}

struct QuotaVisitor;

impl de::Visitor<'_> for QuotaVisitor {
    type Value = Quota;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a quota such as \"100/s\" or \"1000 per calendar month\"")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Quota, E> {
        // An error of serde has no source, so its message must contain the cause.
        text.parse().map_err(|error: ParseQuotaError| match error.source() {
            Some(cause) => E::custom(format_args!("{error}: {cause}")),
            None => E::custom(error),
        })
    }
}
