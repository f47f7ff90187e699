//! The tree of settings that all sources produce. Its leaves are text as the user wrote it.
//!
//! Only the field knows the type of its value. A source that guessed types would turn the name `1.10` into `1.1`.

use std::{collections::HashMap, fmt};

use serde::de::{
    self, Deserializer, Expected, IntoDeserializer, Unexpected, Visitor,
    value::{MapDeserializer, SeqDeserializer},
};

use super::error::abbreviated;

/// The longest value or name, in bytes.
pub(super) const MAX_VALUE: usize = 1 << 20;
/// The deepest nesting of lists and tables.
pub(super) const MAX_DEPTH: usize = 16;

/// Named nodes in the order of the file, by which errors identify an entry whose name must not be shown.
#[derive(Clone, Default)]
pub(super) struct Table {
    pub(super) entries: Vec<(String, Node)>,
    /// Empty until the first call of [`entry`](Self::entry), because nothing searches the large tables of keys.
    positions: HashMap<String, usize>,
}

impl Table {
    /// The names must all be different.
    pub(super) fn new(entries: Vec<(String, Node)>) -> Self {
        Self { entries, positions: HashMap::new() }
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.entries.iter().any(|(other, _)| other == name)
    }

    pub(super) fn entry(&mut self, name: &str) -> &mut Node {
        if self.positions.is_empty() {
            self.positions.extend(self.entries.iter().map(|(name, _)| name.clone()).zip(0..));
        }
        let position = *self.positions.entry(name.to_owned()).or_insert_with(|| {
            self.entries.push((name.to_owned(), Node::Empty));
            self.entries.len() - 1
        });
        &mut self.entries[position].1
    }
}

#[derive(Clone)]
pub(super) enum Node {
    /// A YAML key without a value.
    Empty,
    Text(String),
    List(Vec<Node>),
    Table(Table),
}

impl Node {
    /// Returns this node's table. Any other value is replaced by an empty table first.
    pub(super) fn make_table(&mut self) -> &mut Table {
        match self {
            Self::Table(table) => table,
            other => {
                *other = Self::Table(Table::default());
                other.make_table()
            }
        }
    }

    pub(super) fn child(&mut self, name: &str) -> &mut Self {
        self.make_table().entry(name)
    }

    /// Replaces text by a table that holds the text under `name`: the long form of the same setting.
    pub(super) fn expand(&mut self, name: &str) {
        if let Self::Text(text) = self {
            let text = std::mem::take(text);
            *self.child(name) = Self::Text(text);
        }
    }
}

impl<'de> Deserializer<'de> for Node {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self {
            Self::Empty => visitor.visit_unit(),
            Self::Text(text) => visitor.visit_string(text),
            Self::List(list) => SeqDeserializer::new(list.into_iter()).deserialize_any(visitor),
            Self::Table(table) => MapDeserializer::new(table.entries.into_iter()).deserialize_any(visitor),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self {
            Self::Empty => visitor.visit_none(),
            node => visitor.visit_some(node),
        }
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf unit unit_struct newtype_struct seq
        tuple tuple_struct map struct enum identifier ignored_any
    }
}

impl IntoDeserializer<'_, Error> for Node {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

/// The error of deserializing a [`Node`]. It does not show a value of the wrong type, which may be a secret.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("missing")]
    Missing(&'static str),
    /// Holds the name as it may be shown, and the valid names.
    #[error("unknown field `{0}`, expected one of `{valid}`", valid = .1.join("`, `"))]
    Unknown(String, &'static [&'static str]),
    #[error("{0}")]
    Other(String),
}

impl de::Error for Error {
    fn custom<T: fmt::Display>(message: T) -> Self {
        Self::Other(message.to_string())
    }

    fn missing_field(field: &'static str) -> Self {
        Self::Missing(field)
    }

    fn unknown_field(name: &str, expected: &'static [&'static str]) -> Self {
        // A client's key that has slipped out of its table is an unknown field too.
        let plain = |name: &str| name.trim().to_lowercase().replace(['-', '_'], "");
        let is_field = name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'_')) && name.len() <= 24
            || expected.iter().any(|known| plain(known) == plain(name));
        Self::Unknown(if is_field { name.to_owned() } else { abbreviated(name) }, expected)
    }

    fn invalid_type(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        let found = match found {
            Unexpected::Unit => "no value",
            Unexpected::Seq => "a list",
            Unexpected::Map => "a table",
            _ => "a single value",
        };
        Self::custom(format_args!("expected {expected}, got {found}"))
    }
}
