//! The settings of in-flight limits as they are written.

use std::{collections::BTreeMap, fmt, time::Duration};

use serde::{
    Deserialize, Deserializer,
    de::{self, IntoDeserializer, MapAccess, Visitor, value::MapAccessDeserializer},
};

use crate::limiter::{InFlight, InFlightEntries, InFlightSettings, OnTimeout};

use super::{bounded::Bounded, scopes, text};

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct InFlightTable {
    #[serde(deserialize_with = "limit")]
    limit: u32,
    #[serde(default, deserialize_with = "text::optional")]
    max_wait: Option<Duration>,
    #[serde(default, deserialize_with = "text::number")]
    max_waiting: Option<u32>,
    #[serde(default, deserialize_with = "scopes::timeout")]
    timeout: Option<Duration>,
    #[serde(default, deserialize_with = "text::optional")]
    on_timeout: Option<OnTimeout>,
}

fn limit<'de, D: Deserializer<'de>>(from: D) -> Result<u32, D::Error> {
    text::number(from)?.ok_or_else(|| de::Error::custom("the value is empty"))
}

struct Entry(InFlightTable);

impl Entry {
    fn of_limit<'de, E: de::Error>(value: impl IntoDeserializer<'de, E>) -> Result<Self, E> {
        limit(value.into_deserializer()).map(|limit| Self(InFlightTable { limit, ..InFlightTable::default() }))
    }
}

impl<'de> Deserialize<'de> for Entry {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        struct EntryVisitor;

        impl<'de> Visitor<'de> for EntryVisitor {
            type Value = Entry;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a number, or a table with `limit`")
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<Entry, E> {
                Entry::of_limit(text)
            }

            fn visit_i64<E: de::Error>(self, number: i64) -> Result<Entry, E> {
                Entry::of_limit(number)
            }

            fn visit_u64<E: de::Error>(self, number: u64) -> Result<Entry, E> {
                Entry::of_limit(number)
            }

            fn visit_map<A: MapAccess<'de>>(self, table: A) -> Result<Entry, A::Error> {
                InFlightTable::deserialize(MapAccessDeserializer::new(table)).map(Entry)
            }
        }

        from.deserialize_any(EntryVisitor)
    }
}

pub(super) fn limits<'de, D: Deserializer<'de>>(from: D) -> Result<InFlightEntries, D::Error> {
    let Some(Bounded::<Entry, { InFlight::MAX_NAMES }>(entries)) = Option::deserialize(from)? else {
        return Ok(BTreeMap::new());
    };
    // `PEERLIMIT_IN_FLIGHT__LIMIT=2` would create a limit that no program uses, and limit nothing.
    if let Some(name) = entries.keys().find(|name| ["", "limit"].contains(&name.trim())) {
        return Err(de::Error::custom(format!("{name:?} cannot be the name of a limit; write NAME = 2")));
    }
    let defaults = InFlightSettings::default();
    let settings = |table: InFlightTable| InFlightSettings {
        max_wait: table.max_wait.unwrap_or(defaults.max_wait),
        max_waiting: table.max_waiting.unwrap_or(defaults.max_waiting),
        timeout: table.timeout.unwrap_or(defaults.timeout),
        on_timeout: table.on_timeout.unwrap_or(defaults.on_timeout),
    };
    Ok(entries.into_iter().map(|(name, Entry(table))| (name, (table.limit, settings(table)))).collect())
}
