//! YAML as a tree of text, with line numbers. Settings and the server's rules are read from this tree.
//!
//! Ready-made loaders guess types, which turns the value `1.10` into `1.1`, or keep no lines. So this module builds the
//! tree from the parser's events.

use std::{
    collections::{HashMap, hash_map::Entry},
    rc::Rc,
};

use granit_parser::{ErrorKind, Event, Marker, Parser, ScalarStyle, Span, StrInput, Tag};

use super::slips;

/// What aliases may expand to, in bytes. Without a bound, a few lines could expand to gigabytes.
const MAX_EXPANSION: usize = 8 << 20;
/// What a node counts towards [`MAX_EXPANSION`] besides its text.
const NODE_SIZE: usize = 16;
/// The longest name of a field, in characters. YAML's own bound of 1,024 is too short for a bearer token.
const MAX_NAME: usize = 64 << 10;
/// The standard tags, as in `!!str`. A generator may write them, and they leave the text as it is.
const TAGS: [&str; 9] = ["str", "int", "float", "bool", "null", "timestamp", "seq", "map", "merge"];

/// A value and its line, counted from 1. An alias shares the contents of its anchor.
#[derive(Clone)]
#[allow(missing_docs, reason = "the names say it all")]
pub struct Node {
    pub line: usize,
    pub value: Value,
}

/// The contents of a [`Node`].
#[derive(Clone)]
#[allow(missing_docs, reason = "the names say it all")]
pub enum Value {
    Null,
    Text(Rc<str>),
    List(Rc<Vec<Node>>),
    /// The names are all different. The fields of a `<<` come last.
    Map(Rc<Vec<Field>>),
}

/// An entry of a mapping, with the line of its name.
#[derive(Clone)]
#[allow(missing_docs, reason = "the names say it all")]
pub struct Field {
    pub name: Rc<str>,
    pub line: usize,
    pub node: Node,
}

/// How a name or a value is written.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Style {
    /// Without quotes.
    Plain,
    /// In single or double quotes.
    Quoted,
    /// In the lines after a `|` or a `>`.
    Block,
}

/// What a kind of file may contain.
pub struct Schema {
    /// The most levels of lists and mappings.
    pub max_depth: usize,
    /// The most names, values, lists and mappings. An anchor counts as a name.
    pub max_nodes: usize,
    /// The texts that mean no value, unless they are in quotes.
    pub nulls: &'static [&'static str],
    /// Returns the text of a name or a value, or the reason why it is invalid.
    pub text: fn(&str, Style) -> Result<&str, String>,
}

/// A parsed file.
pub struct Document {
    /// `None` if the file is empty.
    pub root: Option<Node>,
    /// For each `<<`, the first field before it that it would set too. That field applies, but some parsers differ.
    pub ambiguous: Vec<Field>,
}

/// What is wrong in a file, and where. Lines and columns are counted from 1.
#[allow(missing_docs, reason = "the names say it all")]
pub struct Error {
    pub line: usize,
    pub column: usize,
    pub cause: Cause,
}

/// The cause of an [`Error`]. Its text quotes nothing from the file, which may hold a secret.
#[derive(Debug, thiserror::Error)]
pub enum Cause {
    /// The parser's own message.
    #[error("{0}")]
    Syntax(String),
    /// A mapping has this name twice.
    #[error("duplicate key")]
    Twice(Rc<str>),
    /// The file has two documents that are not empty.
    #[error("expected one document, got a second one")]
    SecondDocument,
    /// Any other fault.
    #[error("{0}")]
    Other(String),
}

impl Cause {
    fn at(self, marker: Marker) -> Error {
        Error { line: marker.line(), column: marker.col() + 1, cause: self }
    }
}

fn error(at: Marker, cause: impl Into<String>) -> Error {
    Cause::Other(cause.into()).at(at)
}

/// Parses a file with one document. Adds the size of its aliases to `expanded`, so that files can share the bound.
///
/// # Errors
///
/// Returns the first fault of the file.
pub fn parse(text: &str, schema: &Schema, expanded: &mut usize) -> Result<Document, Error> {
    // The parser would take such a comment for the start of a name or a value.
    if let Some((line, column)) = slips::comment_in_json(text) {
        let cause = Cause::Other(
            "`//` or `/*` begins no comment in JSON or YAML; remove the comment, or begin it with `#`".into(),
        );
        return Err(Error { line, column, cause });
    }
    parse_events(text, schema, expanded).map_err(|error| match (&error.cause, slips::open_quote(text, error.line)) {
        (Cause::Syntax(cause), Some(line)) => Error {
            cause: Cause::Syntax(format!("{cause}; the quote in line {line} has no end in that line")),
            ..error
        },
        _ => error,
    })
}

fn parse_events(text: &str, schema: &Schema, expanded: &mut usize) -> Result<Document, Error> {
    // Other crates may enable the parser's feature `comments`.
    let options = granit_parser::options! { emit_comments: false, simple_key_max_lookahead: MAX_NAME };
    let parser = Parser::new_from_str_with_options(text, options);
    let (anchors, ambiguous) = Default::default();
    let mut tree = Tree { parser, schema, anchors, nodes: 0, expanded, ambiguous };
    let mut root = None;
    loop {
        match tree.next()? {
            (Event::StreamEnd { .. }, _) => return Ok(Document { root, ambiguous: tree.ambiguous }),
            (Event::StreamStart { .. } | Event::DocumentStart { .. } | Event::DocumentEnd { .. }, _) => {}
            (event, span) => {
                let node = tree.node(event, span, 0, &mut Extent::default())?;
                if !matches!(node.value, Value::Null) && root.replace(node).is_some() {
                    return Err(Cause::SecondDocument.at(span.start));
                }
            }
        }
    }
}

fn is_standard(tag: &Tag) -> bool {
    tag.suffix_in_namespace("tag:yaml.org,2002:").is_some_and(|name| TAGS.contains(&&*name))
}

/// Unlike a shared slice, the result lets its last holder free the items one by one.
fn shared<T>(mut items: Vec<T>) -> Rc<Vec<T>> {
    items.shrink_to_fit();
    Rc::new(items)
}

/// The measures of a node with all aliases expanded.
#[derive(Clone, Copy, Default)]
struct Extent {
    size: usize,
    /// The levels of lists and mappings.
    height: usize,
}

impl Extent {
    fn add_child(&mut self, child: Self) {
        self.size += child.size;
        self.height = self.height.max(child.height + 1);
    }
}

struct Tree<'a> {
    parser: Parser<'a, StrInput<'a>>,
    schema: &'a Schema,
    anchors: HashMap<usize, (Node, Extent)>,
    nodes: usize,
    expanded: &'a mut usize,
    ambiguous: Vec<Field>,
}

impl<'a> Tree<'a> {
    fn next(&mut self) -> Result<(Event<'a>, Span), Error> {
        let next = self.parser.next().unwrap_or_else(|| unreachable!("reading stops at the end or at an error"));
        next.map_err(|fault| match (fault.kind(), *fault.marker()) {
            (ErrorKind::RecursionLimitExceeded, at) => self.too_deep(at),
            (ErrorKind::UnexpectedCharacter { character: '\0' }, at) => {
                error(at, "the file contains a zero byte; save it as UTF-8")
            }
            (ErrorKind::FlowMappingValueAdjacentCollection, at) => error(at, "a space must follow the colon"),
            (_, at) => Cause::Syntax(fault.info()).at(at),
        })
    }

    fn too_deep(&self, at: Marker) -> Error {
        error(at, format!("more than {} levels of lists and mappings", self.schema.max_depth))
    }

    /// Returns the node that begins with `event`, and adds it to the extent of its parent.
    fn node(&mut self, event: Event<'_>, span: Span, depth: usize, parent: &mut Extent) -> Result<Node, Error> {
        let Schema { max_depth, max_nodes, .. } = *self.schema;
        let at = span.start;
        let anchor = event.anchor_id();
        self.nodes += 1 + usize::from(anchor.is_some());
        if self.nodes > max_nodes {
            return Err(error(at, format!("more than {max_nodes} names and values")));
        }
        // YAML takes a tag such as `!GET` away from the value. A generator's class has a path, unlike `!not` on a list.
        let is_harmless = |tag: &Tag| match event {
            Event::MappingStart { .. } => true,
            Event::SequenceStart { .. } => is_standard(tag) || tag.suffix().contains(['/', ':', '.']),
            _ => is_standard(tag),
        };
        if event.tag().is_some_and(|tag| !is_harmless(tag)) {
            let cause = "`!` begins a YAML tag, and negates nothing; if it is part of the text, put the text in quotes";
            return Err(error(span.tag_start().unwrap_or(at), cause));
        }
        let mut extent = Extent { size: NODE_SIZE, height: 1 };
        let value = match event {
            Event::Scalar { value, style, tag, .. } => {
                extent = Extent { size: NODE_SIZE + value.len(), height: 0 };
                let may_be_null = tag.is_none_or(|tag| tag.is_yaml_core_schema_tag("null"));
                self.scalar(&value, style, may_be_null).map_err(|cause| error(at, cause))?
            }
            Event::Alias { anchor_id, .. } => {
                let found = self.anchors.get(&anchor_id);
                let (node, extent) = found.ok_or_else(|| error(at, "an alias inside its own anchor"))?;
                *self.expanded += extent.size;
                if *self.expanded > MAX_EXPANSION {
                    return Err(error(at, format!("aliases expand to more than {} MiB", MAX_EXPANSION >> 20)));
                }
                parent.add_child(*extent);
                return if depth + extent.height > max_depth { Err(self.too_deep(at)) } else { Ok(node.clone()) };
            }
            _ if depth == max_depth => return Err(self.too_deep(at)),
            Event::SequenceStart { .. } => Value::List(shared(self.list(depth + 1, &mut extent)?)),
            Event::MappingStart { .. } => Value::Map(shared(self.map(depth + 1, &mut extent)?)),
            _ => return Err(Cause::Syntax("expected a value".to_owned()).at(at)),
        };
        let node = Node { line: at.line(), value };
        if let Some(anchor) = anchor {
            self.anchors.insert(anchor, (node.clone(), extent));
        }
        parent.add_child(extent);
        Ok(node)
    }

    fn scalar(&self, text: &str, style: ScalarStyle, may_be_null: bool) -> Result<Value, String> {
        let style = match style {
            ScalarStyle::SingleQuoted { .. } | ScalarStyle::DoubleQuoted { .. } => Style::Quoted,
            ScalarStyle::Literal { .. } | ScalarStyle::Folded { .. } => Style::Block,
            _ => Style::Plain,
        };
        if style == Style::Plain && may_be_null && self.schema.nulls.contains(&text) {
            return Ok(Value::Null);
        }
        if style == Style::Plain
            && (text.starts_with(['“', '”', '„', '‘', '’', '‚', '«', '»', '＂']) || text.ends_with(['“', '”']))
        {
            return Err(
                "YAML takes curly quotes for part of the text; use straight quotes instead, or around them".to_owned()
            );
        }
        Ok(Value::Text((self.schema.text)(text, style)?.into()))
    }

    fn list(&mut self, depth: usize, extent: &mut Extent) -> Result<Vec<Node>, Error> {
        let mut items = Vec::new();
        loop {
            match self.next()? {
                (Event::SequenceEnd { .. }, _) => return Ok(items),
                (event, span) => items.push(self.node(event, span, depth, extent)?),
            }
        }
    }

    fn map(&mut self, depth: usize, extent: &mut Extent) -> Result<Vec<Field>, Error> {
        let mut fields = Vec::new();
        let mut positions = HashMap::new();
        // Each mapping to merge, with its place and the number of fields before its `<<`.
        let mut merged = Vec::new();
        loop {
            let (event, span) = self.next()?;
            let at = span.start;
            let is_merge = match &event {
                Event::MappingEnd { .. } => break,
                Event::Scalar { value, style: ScalarStyle::Plain { .. }, .. } => value == "<<",
                _ => false,
            };
            let Value::Text(name) = self.node(event, span, depth, extent)?.value else {
                return Err(error(at, "the name of a field must be text; put it in quotes"));
            };
            let (event, start) = self.next()?;
            let node = self.node(event, start, depth, extent)?;
            match &node.value {
                Value::List(maps) if is_merge => merged.extend(maps.iter().map(|map| (map.clone(), at, fields.len()))),
                _ if is_merge => merged.push((node, at, fields.len())),
                _ if positions.insert(Rc::clone(&name), fields.len()).is_none() => {
                    fields.push(Field { name, line: at.line(), node });
                }
                _ => return Err(Cause::Twice(name).at(at)),
            }
        }
        for (node, at, before) in merged {
            let Value::Map(more) = node.value else { return Err(error(at, "`<<` must refer to a mapping")) };
            let first = more.iter().filter_map(|field| positions.get(&field.name).copied()).min();
            self.ambiguous.extend(first.filter(|position| *position < before).map(|position| fields[position].clone()));
            for field in &*more {
                if let Entry::Vacant(entry) = positions.entry(Rc::clone(&field.name)) {
                    entry.insert(fields.len());
                    fields.push(field.clone());
                }
            }
        }
        Ok(fields)
    }
}
