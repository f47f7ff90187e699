//! Warnings about valid rules that probably do not mean what their author intends.

use std::collections::{HashMap, HashSet};

use crate::{abbreviated, quoted};

use super::{Level, MAX_MESSAGES, MAX_PATH, Node, Rule, RuleSet, Values};

/// Adds the warnings that need all files. `origins` has a file of each domain.
pub(super) fn check(set: &mut RuleSet, origins: &HashMap<String, String>) {
    let names = set.rules.iter().filter_map(|rule| Some((&*rule.domain, rule.name.as_deref()?))).collect();
    let mut lint = Lint { names, warnings: &mut set.warnings };
    let mut domains: Vec<_> = set.domains.iter().collect();
    domains.sort_unstable_by_key(|(name, _)| *name);
    let with_rules: HashSet<_> = set.rules.iter().map(|rule| &*rule.domain).collect();
    for (name, level) in domains {
        if !with_rules.contains(name.as_str()) {
            let file = &origins[name];
            let effect = "only the limits that a proxy sends in its descriptors apply";
            lint.warnings.push(format!("{file}: the domain {} has no `rate_limit`, so {effect}", quoted(name)));
        }
        lint.level(level, "");
    }
}

struct Lint<'a> {
    /// The domain and the name of each rule that has one.
    names: HashSet<(&'a str, &'a str)>,
    warnings: &'a mut Vec<String>,
}

impl Lint<'_> {
    fn level(&mut self, level: &Level, parents: &str) {
        let mut items = Vec::new();
        for (key, values) in &level.0 {
            // Most long lists have no nested items, and need no search for a more general item.
            let is_nested = values.items().any(|(_, node)| !node.next.0.is_empty());
            items.extend(values.items().map(|(value, node)| (key, value, node, is_nested.then_some(values))));
        }
        items.sort_unstable_by_key(|(key, value, node, _)| (&node.place, *key, *value));
        for (key, value, node, siblings) in items {
            if self.warnings.len() >= MAX_MESSAGES {
                return;
            }
            let label = value.map_or_else(|| key.to_vec(), |value| [key, &b"="[..], value].concat());
            let path = abbreviated(&format!("{parents}{}", String::from_utf8_lossy(&label)), MAX_PATH);
            let mut warn = |cause: String| self.warnings.push(format!("{}: rule {path:?}: {cause}", node.place));
            for rule in &node.rules {
                if let Some(name) = rule.replaces.iter().find(|name| !self.names.contains(&(&rule.domain, name))) {
                    warn(format!("`replaces` has {}, but no rule of the domain has that `name`", quoted(name)));
                }
            }
            let general = siblings.zip(value).and_then(|(siblings, value)| siblings.without(value, node));
            if let Some(lost) = general.and_then(|general| hidden_rule(general, node)) {
                warn(format!(
                    "the limit of {:?} does not apply to this value; repeat it in this item, or set `unlimited` there",
                    lost.path
                ));
            }
            self.level(&node.next, &(path + ","));
        }
    }
}

/// Returns the first limit of a general item that has no counterpart in a more specific one.
fn hidden_rule<'a>(general: &'a Node, specific: &Node) -> Option<&'a Rule> {
    // An item with nothing but a value is the usual way to exempt it.
    let is_only_nested = specific.rules.is_empty() && !specific.next.0.is_empty();
    general.longest_limit().filter(|_| is_only_nested).or_else(|| lacking(&general.next, Some(&specific.next)))
}

/// Returns the first limit in or below `general` for which `specific` has no item.
fn lacking<'a>(general: &'a Level, specific: Option<&Level>) -> Option<&'a Rule> {
    let items = general.0.iter().flat_map(|(key, values)| values.items().map(move |item| (key, item)));
    let lost = items.filter_map(|(key, (value, node))| {
        let find = |values: &'_ Values| value.map_or(values.any.clone(), |value| values.find(value).cloned());
        let own = specific.and_then(|level| find(level.0.get(key)?));
        node.longest_limit()
            .filter(|_| own.is_none())
            .or_else(|| lacking(&node.next, own.as_ref().map(|own| &own.next)))
    });
    lost.min_by_key(|rule| rule.index)
}
