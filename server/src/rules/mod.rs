//! Rule files in the format of envoyproxy/ratelimit, and the search for a descriptor's rule.
//!
//! `files` reads the files, `yaml` turns each into a tree of text, and `parse` turns the trees into a [`RuleSet`].

mod files;
mod parse;
mod yaml;

use std::{collections::HashMap, fmt, sync::Arc};

use crate::{limit::Limit, proto::Entry};

pub use files::Files;

/// The most different limits in all files.
pub const MAX_LIMITS: usize = 750;

/// Settings that change the meaning of rule files.
#[derive(Clone, Copy, Debug, Default)]
pub struct Dialect {
    /// Whether several files may have the same domain.
    pub merge_domains: bool,
    /// Whether limits without a `burst` are token buckets too.
    pub token_buckets: bool,
    /// Whether limits without the field `exact` are exact.
    pub exact: bool,
}

/// The reason why rule files were rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{place}: {cause}")]
pub struct LoadError {
    /// The file, followed by the line and the rule if they are known.
    place: String,
    cause: String,
}

/// The rules of all domains.
#[derive(Debug, Default)]
pub struct RuleSet {
    domains: HashMap<String, Level>,
    /// All rules, in the order of the files.
    rules: Vec<Arc<Rule>>,
    /// The different limits of the rules.
    limits: Vec<Limit>,
}

/// A list of `descriptors` in a file.
#[derive(Debug, Default)]
pub struct Level(HashMap<Box<[u8]>, Values>);

/// The items of a list that have the same key.
#[derive(Debug, Default)]
struct Values {
    literal: HashMap<Box<[u8]>, Node>,
    /// In the order of the files.
    wildcards: Vec<(Arc<str>, Node)>,
    any: Option<Node>,
}

/// An item in a list of `descriptors`.
#[derive(Debug)]
pub struct Node {
    /// Applies to descriptors that end here.
    pub rule: Option<Arc<Rule>>,
    /// The nested `descriptors`.
    pub next: Level,
}

/// A `rate_limit` in a file.
#[derive(Debug)]
pub struct Rule {
    /// The position in [`RuleSet::rules`].
    pub(crate) index: usize,
    pub(crate) domain: Arc<str>,
    /// The keys and values that lead to the rule, such as `plan=free,user`. A long path is cut.
    pub(crate) path: Arc<str>,
    pub(crate) name: Option<Arc<str>>,
    pub(crate) replaces: Vec<String>,
    /// A position in [`RuleSet::limits`], or `None` if the rule is `unlimited`.
    pub(crate) limit: Option<usize>,
    pub(crate) is_shadow: bool,
    pub(crate) is_exact: bool,
    /// Whether a cost that does not fit is charged in full.
    pub(crate) allows_debt: bool,
    /// The levels with `share_threshold` on the way to the rule, and their wildcards.
    pub(crate) shared: Vec<(usize, Arc<str>)>,
}

impl RuleSet {
    /// Returns the top level of a domain.
    pub fn domain(&self, name: &str) -> Option<&Level> {
        self.domains.get(name)
    }

    pub(crate) fn domain_names(&self) -> impl Iterator<Item = &str> {
        self.domains.keys().map(String::as_str)
    }

    pub(crate) fn domain_count(&self) -> usize {
        self.domains.len()
    }

    pub(crate) fn rules(&self) -> &[Arc<Rule>] {
        &self.rules
    }

    pub(crate) fn limits(&self) -> &[Limit] {
        &self.limits
    }
}

/// Lists the rules, one on each line.
impl fmt::Display for RuleSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for rule in &self.rules {
            write!(f, "{} {}: ", rule.domain.escape_debug(), rule.path.escape_debug())?;
            match rule.limit {
                Some(limit) => write!(f, "{}", self.limits[limit])?,
                None => f.write_str("unlimited")?,
            }
            let modes = [
                (!rule.shared.is_empty(), "shared"),
                (rule.is_shadow, "shadow mode"),
                (rule.is_exact, "exact"),
                (rule.allows_debt, "debt"),
            ];
            modes.iter().filter(|(is_on, _)| *is_on).try_for_each(|(_, mode)| write!(f, ", {mode}"))?;
            rule.name.iter().try_for_each(|name| write!(f, ", named {name:?}"))?;
            rule.replaces.iter().try_for_each(|name| write!(f, ", replaces {name:?}"))?;
            writeln!(f)?;
        }
        Ok(())
    }
}

impl Level {
    /// Returns the rule at the descriptor's depth. Each entry takes the most specific item, without backtracking.
    pub fn find(&self, entries: &[Entry]) -> Option<&Rule> {
        let (last, parents) = entries.split_last()?;
        let level = parents.iter().try_fold(self, |level, entry| Some(&level.step(entry)?.next))?;
        level.step(last)?.rule.as_deref()
    }

    /// Returns all items with this key, each with its value if it has one.
    pub fn items(&self, key: &[u8]) -> impl Iterator<Item = (Option<&[u8]>, &Node)> {
        self.0.get(key).into_iter().flat_map(|values| {
            let literal = values.literal.iter().map(|(value, node)| (Some(&**value), node));
            let wildcards = values.wildcards.iter().map(|(value, node)| (Some(value.as_bytes()), node));
            literal.chain(wildcards).chain(values.any.iter().map(|node| (None, node)))
        })
    }

    fn step(&self, entry: &Entry) -> Option<&Node> {
        let values = self.0.get(&entry.key[..])?;
        let wildcard = || values.wildcards.iter().find(|(pattern, _)| matches(pattern.as_bytes(), &entry.value));
        values.literal.get(&entry.value[..]).or_else(|| Some(&wildcard()?.1)).or(values.any.as_ref())
    }
}

/// Returns whether a value matches a pattern with at least one `*`, which stands for any bytes.
fn matches(pattern: &[u8], value: &[u8]) -> bool {
    let mut parts = pattern.split(|byte| *byte == b'*');
    let (prefix, suffix) = (parts.next().unwrap_or_default(), parts.next_back().unwrap_or_default());
    let middle = value.strip_prefix(prefix).and_then(|rest| rest.strip_suffix(suffix));
    // The first occurrence of each part leaves the most room for the others, so one pass is enough.
    middle.and_then(|middle| parts.try_fold(middle, after)).is_some()
}

fn after<'a>(text: &'a [u8], part: &[u8]) -> Option<&'a [u8]> {
    memchr::memmem::find(text, part).map(|start| &text[start + part.len()..])
}
