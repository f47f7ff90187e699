//! Parsers for settings that are written as text: durations, quotas, lists, names with ports.

use std::{collections::BTreeMap, str::FromStr, time::Duration};

use serde::{Deserialize, Deserializer, de::Error as _};

pub(super) fn parsed<'de, D: Deserializer<'de>, T: FromStr<Err: std::error::Error>>(from: D) -> Result<T, D::Error> {
    let text = String::deserialize(from)?;
    parse(&text).map_err(D::Error::custom)
}

/// Deserializes a map from names to values that are parsed with [`FromStr`].
pub(super) fn parsed_values<'de, D, T>(from: D) -> Result<BTreeMap<String, T>, D::Error>
where
    D: Deserializer<'de>,
    T: FromStr<Err: std::error::Error>,
{
    let texts = BTreeMap::<String, String>::deserialize(from)?;
    let parse = |(name, text): (String, String)| match parse(&text) {
        Ok(value) => Ok((name, value)),
        Err(reason) => Err(D::Error::custom(format!("{name}: {reason}"))),
    };
    texts.into_iter().map(parse).collect()
}

/// Parses `text`. The error message includes the error's `source()`, which a deserializer would otherwise drop.
fn parse<T: FromStr<Err: std::error::Error>>(text: &str) -> Result<T, String> {
    text.parse().map_err(|error: T::Err| match std::error::Error::source(&error) {
        Some(source) => format!("{error}: {source}"),
        None => error.to_string(),
    })
}

/// Deserializes a duration such as `200ms` or `1h 30m`.
pub(crate) fn duration<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
    let text = String::deserialize(from)?;
    humantime::parse_duration(&text).map_err(|error| {
        D::Error::custom(format!("{text:?} is not a duration; expected a number and a unit, as in \"200ms\": {error}"))
    })
}

pub(super) fn optional_duration<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Duration>, D::Error> {
    duration(from).map(Some)
}

/// Deserializes an amount of memory: a number of bytes, or text such as `64 MiB`.
pub(super) fn optional_bytes<'de, D: Deserializer<'de>>(from: D) -> Result<Option<usize>, D::Error> {
    let bytes = bytesize::ByteSize::deserialize(from)?.as_u64();
    usize::try_from(bytes).map(Some).map_err(D::Error::custom)
}

pub(super) fn optional_name_and_port<'de, D: Deserializer<'de>>(from: D) -> Result<Option<(String, u16)>, D::Error> {
    let text = String::deserialize(from)?;
    let parts = text.rsplit_once(':').and_then(|(name, port)| Some((name.to_owned(), port.parse().ok()?)));
    let parts = parts.filter(|(name, port)| !name.is_empty() && *port != 0);
    let parts =
        parts.ok_or_else(|| D::Error::custom(format!("{text:?} is not a name with a port, as in \"peers:7946\"")))?;
    Ok(Some(parts))
}

/// Deserializes a list of strings. Also accepts a comma-separated string, for environment variables.
pub(super) fn list<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a list of strings, or a string with commas")]
    enum List {
        Text(String),
        Parts(Vec<String>),
    }

    Ok(match List::deserialize(from)? {
        List::Text(text) => {
            let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
            parts.map(str::to_owned).collect()
        }
        List::Parts(parts) => parts,
    })
}
