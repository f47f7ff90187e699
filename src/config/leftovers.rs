//! Warnings about what a template leaves behind in valid settings: empty fields, and empty discovery.
//!
//! They are no errors, because the first node of a cluster has them on purpose.

use std::fmt;

use xxhash_rust::xxh3::xxh3_64;

use crate::discovery::StaticDiscoverer;

use super::{
    error::{printable, shown_name},
    tree::Node,
    variables::ALTERNATIVES,
};

/// The settings with which a node finds its peers.
const DISCOVERY: [&str; 3] = ["peers", "dns", "srv"];
/// The settings of a scope that hold the keys of clients.
pub(super) const KEY_LISTS: [&str; 4] = ["assign", "quotas", "exempt", "block"];
/// Maximum number of places that one warning names.
const MAX_NAMED: usize = 20;
/// Maximum number of empty fields that are kept.
const MAX_EMPTY: usize = 10_000;
/// Maximum number of characters that are kept of each name in a path.
const MAX_NAME: usize = 256;

/// The leftovers of one reading of the settings. They are logged when the settings are used, because only the limiter
/// can tell a first reading from a reload.
#[derive(Clone, Default)]
pub(super) struct Leftovers {
    /// The paths of the fields that have no value.
    empty_fields: Vec<String>,
    /// Whether a secret and discovery are named, and all of discovery is empty.
    pub(super) has_empty_discovery: bool,
}

impl Leftovers {
    /// Adds the empty fields that are probably mistakes.
    pub(super) fn add(&mut self, written: Written, has_secret: bool) {
        let Written { mut empty, filled, names_discovery } = written;
        let is_filled = |path: &&str| filled.iter().any(|other| other == path);
        let has_discovery = DISCOVERY.iter().any(is_filled);
        self.has_empty_discovery = has_secret && names_discovery && !has_discovery;
        let has_alternative =
            |path: &str| ALTERNATIVES.iter().any(|pair| pair.contains(&path) && pair.iter().any(is_filled));
        empty.retain(|field| {
            let is_covered = DISCOVERY.contains(&&*field.path) && (has_discovery || self.has_empty_discovery);
            !is_covered && !has_alternative(&field.path)
        });
        self.empty_fields = empty.into_iter().map(|field| field.shown).collect();
    }

    pub(super) fn fingerprint(&self) -> u64 {
        xxh3_64(format!("{:?}", self.empty_fields).as_bytes())
    }

    pub(super) fn log(&self) {
        let count = self.empty_fields.len();
        if count != 0 {
            tracing::warn!(
                fields = printable(&self.empty_fields[..count.min(MAX_NAMED)].join(", ")),
                count,
                "settings have no value; using their defaults; fill them in, or remove them"
            );
        }
    }
}

/// Shows nothing, so that settings with the same meaning look the same.
impl fmt::Debug for Leftovers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Leftovers")
    }
}

fn is_within(path: &str, outer: &str) -> bool {
    path.strip_prefix(outer).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// The fields as the user has written them. Deserializing loses the difference between an empty and a missing field.
#[derive(Default)]
pub(super) struct Written {
    empty: Vec<EmptyField>,
    /// The settings of [`DISCOVERY`] and [`ALTERNATIVES`] that have a value.
    filled: Vec<String>,
    names_discovery: bool,
}

struct EmptyField {
    path: String,
    /// The path without the names that may be keys.
    shown: String,
}

impl Written {
    /// The length of the longest path of a setting, such as `scopes.NAME.exact.timeout`.
    const MAX_PATH: usize = 4;

    pub(super) fn in_file(root: &Node) -> Self {
        let mut written = Self::default();
        written.visit(root, &mut Vec::new());
        written
    }

    /// Records a variable. An empty variable counts as unset, so it matters only for discovery.
    pub(super) fn note_variable(&mut self, setting: &str, value: &str) {
        if DISCOVERY.contains(&setting) {
            self.note_discovery(setting, lists_a_peer(value));
        }
    }

    /// Records that a variable has replaced the file's value.
    pub(super) fn note_replaced(&mut self, path: &str) {
        self.empty.retain(|field| !is_within(path, &field.path) && !is_within(&field.path, path));
    }

    fn note_discovery(&mut self, setting: &str, is_filled: bool) {
        self.names_discovery = true;
        if is_filled {
            self.filled.push(setting.to_owned());
        }
    }

    fn visit<'a>(&mut self, node: &'a Node, path: &mut Vec<&'a str>) {
        match path[..] {
            // Such a list is often empty on purpose.
            [list] | ["scopes", _, list] if KEY_LISTS.contains(&list) => return,
            // This field has a warning of its own.
            ["exact", "mostly_local"] | ["scopes", _, "exact", "mostly_local"] => return,
            [source] if DISCOVERY.contains(&source) => self.note_discovery(source, has_peer(node)),
            _ => {}
        }
        match node {
            Node::Table(table) if path.len() < Self::MAX_PATH => {
                for (name, child) in &table.entries {
                    path.push(name);
                    self.visit(child, path);
                    path.pop();
                }
            }
            Node::Table(_) | Node::List(_) => {}
            Node::Text(text) if !text.trim().is_empty() => {
                let mut alternatives = ALTERNATIVES.as_flattened().iter();
                let setting = alternatives.find(|setting| setting.split('.').eq(path.iter().copied()));
                self.filled.extend(setting.map(|setting| (*setting).to_owned()));
            }
            Node::Text(_) | Node::Empty => {
                // Paths repeat the names of their parents, so a small file could otherwise fill the memory.
                let path: Vec<String> = path.iter().map(|name| name.chars().take(MAX_NAME).collect()).collect();
                let shown: Vec<_> = path.iter().map(|name| shown_name(name)).collect();
                if self.empty.len() < MAX_EMPTY {
                    self.empty.push(EmptyField { path: path.join("."), shown: shown.join(".") });
                }
            }
        }
    }
}

fn has_peer(node: &Node) -> bool {
    match node {
        Node::Text(text) => lists_a_peer(text),
        Node::List(items) => items.iter().any(has_peer),
        Node::Empty | Node::Table(_) => false,
    }
}

fn lists_a_peer(text: &str) -> bool {
    StaticDiscoverer::split(text).next().is_some()
}

#[cfg(test)]
mod tests {
    use crate::config::{formats::Format, sources::read_with_variables};

    fn leftovers(yaml: &str, variable: &str, value: &str) -> (String, bool) {
        let file = Format::Yaml.parse(&format!("quota: 1/s\nsecret.file: /keys\n{yaml}")).expect("valid YAML");
        let variables = [(format!("PL_{variable}").into(), value.into())];
        let found = read_with_variables(file, "PL", variables).expect("valid settings").leftovers;
        (found.empty_fields.join(" "), found.has_empty_discovery)
    }

    #[test]
    fn fields_that_variables_fill_or_clear_are_no_leftovers() {
        for (yaml, variable, value) in [
            ("lockout:", "LOCKOUT", "1m"),
            ("exact:", "EXACT__TIMEOUT", "1s"),
            ("exact: {timeout: }", "EXACT", "false"),
            ("scopes: {Free.Tier: {quota: 1/s, exact: }}", "SCOPES__FREE_TIER__EXACT", "true"),
            ("digest_secret:", "DIGEST_SECRET_FILE", "/digest"),
            ("digest_secret: text", "DIGEST_SECRET_FILE", "/digest"),
            ("peers:", "DNS", "peers.test:7946"),
            ("dns: peers.test:7946", "PEERS", ""),
            ("peers: peer.test:7946", "PEERS", ""),
            ("cluster: shop", "CLUSTER", ""),
            ("", "SNAPSHOT_FILE", ""),
        ] {
            assert_eq!(leftovers(yaml, variable, value), (String::new(), false), "{yaml} with {variable}");
        }
    }

    #[test]
    fn variables_hide_no_field_that_stays_empty() {
        assert_eq!(leftovers("lockout:", "LOCKOUT", ""), ("lockout".into(), false));
        assert_eq!(leftovers("exact: {on_timeout: }", "EXACT", "true"), ("exact.on_timeout".into(), false));
        assert_eq!(
            leftovers("scopes: {a: {quota: 1/s, exact: }}", "SCOPES__A", "2/s"),
            ("scopes.a.exact".into(), false)
        );
        assert_eq!(leftovers("", "DNS", ""), (String::new(), true));
    }
}
