//! YAML as a tree of text, with line numbers.
//!
//! The loader of `yaml_rust2` expands aliases without a bound, and guesses types, which turns the value `1.10` into
//! `1.1`. So this module builds the tree from the parser's events.

use std::{
    collections::{HashMap, HashSet},
    rc::Rc,
    str::Chars,
};

use yaml_rust2::{
    parser::{Event, Parser},
    scanner::TScalarStyle,
};

use crate::quoted;

use super::MAX_MESSAGES;

/// The most levels of lists and mappings.
const MAX_DEPTH: usize = 64;
/// The most names, values, lists and mappings in a file.
const MAX_NODES: usize = 1_000_000;
/// What the aliases of all files may expand to, in bytes.
const MAX_EXPANSION: usize = 8 << 20;
/// What a node counts towards [`MAX_EXPANSION`] besides its text.
const NODE_SIZE: usize = 16;

/// What is wrong in a file.
pub(super) struct Fault {
    pub(super) line: usize,
    pub(super) cause: String,
}

pub(super) struct Node {
    pub(super) line: usize,
    pub(super) value: Value,
    /// The size with all aliases expanded.
    size: usize,
    height: usize,
}

pub(super) enum Value {
    Null,
    Text(String),
    List(Vec<Rc<Node>>),
    /// The names are text, and all different.
    Map(Vec<Field>),
}

#[derive(Clone)]
pub(super) struct Field {
    pub(super) name: Rc<str>,
    pub(super) line: usize,
    pub(super) node: Rc<Node>,
}

/// Parses a file with one document. Adds the size of its aliases to `expanded`, and its ambiguities to `warnings`.
pub(super) fn parse(text: &str, expanded: &mut usize, warnings: &mut Vec<Fault>) -> Result<Rc<Node>, Fault> {
    let mut tree = Tree { parser: Parser::new_from_str(text), anchors: HashMap::new(), nodes: 0, expanded, warnings };
    let mut document = None;
    loop {
        match tree.next()? {
            (Event::StreamEnd, _) => return document.ok_or_else(|| fault(1, "the file is empty; it needs a `domain`")),
            (Event::StreamStart | Event::DocumentStart | Event::DocumentEnd, _) => {}
            (event, line) => {
                let node = tree.node(event, line, 0)?;
                if !matches!(node.value, Value::Null) && document.replace(node).is_some() {
                    return Err(fault(line, "a second YAML document; put each domain in a file of its own"));
                }
            }
        }
    }
}

/// Returns a hint about the first character outside of comments that only looks like a space.
pub(super) fn hint(text: &str) -> Option<String> {
    (1..).zip(text.lines()).find_map(|(number, line)| {
        let code = u32::from(line.split('#').next()?.chars().find(|char| is_false_space(*char))?);
        Some(format!("; line {number} has U+{code:04X}, which YAML does not treat as a space"))
    })
}

/// Text from a web page may have such characters. In a key or a value, they would keep the rule from ever matching.
fn is_false_space(char: char) -> bool {
    !char.is_ascii() && (char.is_whitespace() || matches!(char, '\u{200b}' | '\u{feff}'))
}

pub(super) fn fault(line: usize, cause: impl Into<String>) -> Fault {
    Fault { line, cause: cause.into() }
}

struct Tree<'a> {
    parser: Parser<Chars<'a>>,
    anchors: HashMap<usize, Rc<Node>>,
    nodes: usize,
    expanded: &'a mut usize,
    warnings: &'a mut Vec<Fault>,
}

impl Tree<'_> {
    fn next(&mut self) -> Result<(Event, usize), Fault> {
        match self.parser.next_token() {
            Ok((event, at)) => Ok((event, at.line())),
            Err(error) => {
                // YAML takes `*` at the start of a value for an alias.
                let is_alias = ["unknown anchor", "anchor or alias"].iter().any(|text| error.info().contains(text));
                let remedy = if is_alias { "; if a wildcard begins with `*`, put it in quotes" } else { "" };
                Err(fault(error.marker().line(), format!("invalid YAML: {}{remedy}", error.info())))
            }
        }
    }

    fn node(&mut self, event: Event, line: usize, depth: usize) -> Result<Rc<Node>, Fault> {
        let too_deep = || fault(line, format!("more than {MAX_DEPTH} levels of lists and mappings"));
        self.nodes += 1;
        if self.nodes > MAX_NODES {
            return Err(fault(line, format!("more than {MAX_NODES} names and values")));
        }
        let (value, anchor) = match event {
            Event::Scalar(text, ..) if text.contains(char::REPLACEMENT_CHARACTER) => {
                return Err(fault(line, "invalid UTF-8; save the file as UTF-8"));
            }
            Event::Scalar(text, TScalarStyle::Plain, ..)
                if text.starts_with(is_false_space) || text.ends_with(is_false_space) =>
            {
                return Err(fault(line, format!("{} starts or ends with an invisible character", quoted(&text))));
            }
            Event::Scalar(text, TScalarStyle::Plain, anchor, None)
                if matches!(&*text, "" | "~" | "null" | "Null" | "NULL") =>
            {
                (Value::Null, anchor)
            }
            // The parser reserves more memory than most values need.
            Event::Scalar(text, _, anchor, _) => (Value::Text(text.as_str().into()), anchor),
            Event::Alias(anchor) => {
                let node = self.anchors.get(&anchor).ok_or_else(|| fault(line, "an alias inside its own anchor"))?;
                *self.expanded += node.size;
                if *self.expanded > MAX_EXPANSION {
                    return Err(fault(line, format!("aliases expand to more than {} MiB", MAX_EXPANSION >> 20)));
                }
                return if depth + node.height > MAX_DEPTH { Err(too_deep()) } else { Ok(Rc::clone(node)) };
            }
            _ if depth == MAX_DEPTH => return Err(too_deep()),
            Event::SequenceStart(anchor, _) => (Value::List(self.list(depth + 1)?), anchor),
            Event::MappingStart(anchor, _) => (Value::Map(self.map(depth + 1)?), anchor),
            _ => return Err(fault(line, "invalid YAML: expected a value")),
        };
        let add = |(size, height): (usize, usize), node: &Node| (size + node.size, height.max(node.height + 1));
        let (size, height) = match &value {
            Value::Null => (0, 0),
            Value::Text(text) => (text.len(), 0),
            Value::List(items) => items.iter().map(|item| &**item).fold((0, 1), add),
            Value::Map(fields) => fields.iter().map(|field| &*field.node).fold((0, 1), add),
        };
        let node = Rc::new(Node { line, value, size: size + NODE_SIZE, height });
        if anchor != 0 {
            self.anchors.insert(anchor, Rc::clone(&node));
        }
        Ok(node)
    }

    /// Returns the next node of a list or mapping, or `None` at its end.
    fn item(&mut self, depth: usize) -> Result<Option<Rc<Node>>, Fault> {
        match self.next()? {
            (Event::SequenceEnd | Event::MappingEnd, _) => Ok(None),
            (event, line) => self.node(event, line, depth).map(Some),
        }
    }

    fn list(&mut self, depth: usize) -> Result<Vec<Rc<Node>>, Fault> {
        std::iter::from_fn(|| self.item(depth).transpose()).collect()
    }

    fn map(&mut self, depth: usize) -> Result<Vec<Field>, Fault> {
        let mut fields = Vec::new();
        let mut names = HashSet::new();
        let mut merged = Vec::new();
        while let Some(name) = self.item(depth)? {
            let line = name.line;
            let (Value::Text(name), Some(node)) = (&name.value, self.item(depth)?) else {
                return Err(fault(line, "the name of a field must be text"));
            };
            let name = Rc::<str>::from(name.as_str());
            match (&*name, &node.value) {
                ("<<", Value::List(maps)) => merged.extend(maps.iter().map(|map| (Rc::clone(map), fields.len()))),
                ("<<", _) => merged.push((node, fields.len())),
                _ if names.insert(Rc::clone(&name)) => fields.push(Field { name, line, node }),
                _ => return Err(fault(line, format!("the field {} is set twice", quoted(&name)))),
            }
        }
        for (node, before) in merged {
            let Value::Map(more) = &node.value else { return Err(fault(node.line, "`<<` must refer to a mapping")) };
            if !fields[..before].is_empty() && self.warnings.len() < MAX_MESSAGES {
                let merged: HashSet<_> = more.iter().map(|field| &field.name).collect();
                let ambiguous = fields[..before].iter().find(|field| merged.contains(&field.name));
                self.warnings.extend(ambiguous.map(|Field { name, line, .. }| {
                    let cause = "applies, but in envoyproxy/ratelimit the `<<` after it does; put `<<` first";
                    fault(*line, format!("the field {} {cause}", quoted(name)))
                }));
            }
            fields.extend(more.iter().filter(|field| names.insert(Rc::clone(&field.name))).cloned());
        }
        fields.shrink_to_fit();
        Ok(fields)
    }
}
