//! YAML as a tree of text, with line numbers. Settings and the server's rules are read from this tree.
//!
//! The loader of `yaml_rust2` expands aliases without a bound, and guesses types, which turns the value `1.10` into
//! `1.1`. So this module builds the tree from the parser's events.

use std::{
    cell::Cell,
    collections::{HashMap, hash_map::Entry},
    rc::Rc,
};

use yaml_rust2::{
    parser::{Event, Parser, Tag},
    scanner::{Marker, Scanner, TScalarStyle, Token, TokenType},
};

/// What aliases may expand to, in bytes. Without a bound, a few lines could expand to gigabytes.
const MAX_EXPANSION: usize = 8 << 20;
/// What a node counts towards [`MAX_EXPANSION`] besides its text.
const NODE_SIZE: usize = 16;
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
    /// The most names, values, lists and mappings.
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
    // The parser would take a zero byte for the end of the file, and drop the rest.
    if let Some((before, _)) = text.split_once('\0') {
        let line = before.rsplit('\n').next().unwrap_or_default();
        let cause = Cause::Other("the file contains a zero byte; save it as UTF-8".to_owned());
        return Err(Error { line: before.split('\n').count(), column: line.chars().count() + 1, cause });
    }
    let ahead = &Cell::new(0);
    let mut chars = text.chars().take_while(|char| {
        ahead.set(ahead.get() + usize::from(matches!(char, ',' | ':' | '[' | '{' | '?' | '!' | '&' | '*')));
        ahead.get() <= schema.max_nodes
    });
    let parser = Parser::new(&mut chars as &mut dyn Iterator<Item = char>);
    let (anchors, ambiguous) = Default::default();
    let mut tree = Tree { text, parser, ahead, schema, anchors, nodes: 0, tags: 0, expanded, ambiguous };
    let mut root = None;
    loop {
        match tree.next()? {
            (Event::StreamEnd, _) => return Ok(Document { root, ambiguous: tree.ambiguous }),
            (Event::StreamStart | Event::DocumentStart | Event::DocumentEnd, _) => {}
            (event, at) => {
                let node = tree.node(event, at, 0, &mut Extent::default())?;
                if !matches!(node.value, Value::Null) && root.replace(node).is_some() {
                    return Err(Cause::SecondDocument.at(at));
                }
            }
        }
    }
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
    text: &'a str,
    parser: Parser<&'a mut dyn Iterator<Item = char>>,
    /// About how many nodes the parser has read since its last event. It holds a whole bracket that might be a name.
    ahead: &'a Cell<usize>,
    schema: &'a Schema,
    anchors: HashMap<usize, (Node, Extent)>,
    nodes: usize,
    tags: usize,
    expanded: &'a mut usize,
    ambiguous: Vec<Field>,
}

impl Tree<'_> {
    fn next(&mut self) -> Result<(Event, Marker), Error> {
        let next = self.parser.next_token();
        if self.ahead.take() > self.schema.max_nodes {
            return Err(self.too_many(next.map_or_else(|error| *error.marker(), |(_, at)| at)));
        }
        next.map_err(|error| Cause::Syntax(error.info().to_owned()).at(*error.marker()))
    }

    fn too_many(&self, at: Marker) -> Error {
        error(at, format!("more than {} names and values", self.schema.max_nodes))
    }

    /// Returns the node that begins with `event`, and adds it to the extent of its parent.
    fn node(&mut self, event: Event, at: Marker, depth: usize, parent: &mut Extent) -> Result<Node, Error> {
        let Schema { max_depth, max_nodes, .. } = *self.schema;
        let too_deep = || error(at, format!("more than {max_depth} levels of lists and mappings"));
        self.nodes += 1;
        if self.nodes > max_nodes {
            return Err(self.too_many(at));
        }
        if let Event::Scalar(.., Some(tag)) | Event::SequenceStart(_, Some(tag)) | Event::MappingStart(_, Some(tag)) =
            &event
        {
            self.check_tag(tag, at)?;
        }
        let mut extent = Extent { size: NODE_SIZE, height: 1 };
        let (value, anchor) = match event {
            Event::Scalar(text, style, anchor, tag) => {
                extent = Extent { size: NODE_SIZE + text.len(), height: 0 };
                let may_be_null = tag.is_none_or(|tag| tag.suffix == "null");
                (self.scalar(&text, style, may_be_null).map_err(|cause| error(at, cause))?, anchor)
            }
            Event::Alias(anchor) => {
                let found = self.anchors.get(&anchor);
                let (node, extent) = found.ok_or_else(|| error(at, "an alias inside its own anchor"))?;
                *self.expanded += extent.size;
                if *self.expanded > MAX_EXPANSION {
                    return Err(error(at, format!("aliases expand to more than {} MiB", MAX_EXPANSION >> 20)));
                }
                parent.add_child(*extent);
                return if depth + extent.height > max_depth { Err(too_deep()) } else { Ok(node.clone()) };
            }
            _ if depth == max_depth => return Err(too_deep()),
            Event::SequenceStart(anchor, _) => (Value::List(shared(self.list(depth + 1, &mut extent)?)), anchor),
            Event::MappingStart(anchor, _) => (Value::Map(shared(self.map(depth + 1, &mut extent)?)), anchor),
            _ => return Err(Cause::Syntax("expected a value".to_owned()).at(at)),
        };
        let node = Node { line: at.line(), value };
        if anchor != 0 {
            self.anchors.insert(anchor, (node.clone(), extent));
        }
        parent.add_child(extent);
        Ok(node)
    }

    /// Rejects a tag such as `!GET`, which YAML takes away from the value.
    fn check_tag(&mut self, tag: &Tag, node: Marker) -> Result<(), Error> {
        if tag.handle == "tag:yaml.org,2002:" && TAGS.contains(&&*tag.suffix) {
            self.tags += 1;
            return Ok(());
        }
        // An empty node has the place of whatever follows it, so only the scanner knows the line of the tag.
        let mut tags = Scanner::new(self.text.chars()).filter(|Token(_, kind)| matches!(kind, TokenType::Tag(..)));
        let at = tags.nth(self.tags).map_or(node, |Token(at, _)| at);
        Err(error(at, "`!` begins a YAML tag, and negates nothing; if it is part of the text, put the text in quotes"))
    }

    fn scalar(&self, text: &str, style: TScalarStyle, may_be_null: bool) -> Result<Value, String> {
        let style = match style {
            TScalarStyle::Plain => Style::Plain,
            TScalarStyle::SingleQuoted | TScalarStyle::DoubleQuoted => Style::Quoted,
            TScalarStyle::Literal | TScalarStyle::Folded => Style::Block,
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
                (Event::SequenceEnd, _) => return Ok(items),
                (event, at) => items.push(self.node(event, at, depth, extent)?),
            }
        }
    }

    fn map(&mut self, depth: usize, extent: &mut Extent) -> Result<Vec<Field>, Error> {
        let mut fields = Vec::new();
        let mut positions = HashMap::new();
        // Each mapping to merge, with its place and the number of fields before its `<<`.
        let mut merged = Vec::new();
        loop {
            let (event, at) = self.next()?;
            let is_merge = match &event {
                Event::MappingEnd => break,
                Event::Scalar(text, TScalarStyle::Plain, ..) => text == "<<",
                _ => false,
            };
            let Value::Text(name) = self.node(event, at, depth, extent)?.value else {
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
