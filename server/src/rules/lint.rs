//! Warnings about valid rules that probably do not mean what their author intends.

use std::{
    collections::{HashMap, HashSet},
    ptr,
};

use crate::{
    abbreviated,
    limit::{Limit, Unit},
    quoted,
};

use super::{Level, MAX_MESSAGES, MAX_PATH, Node, Rule, RuleSet, Values};

/// Adds the warnings that need all files. `origins` has a file of each domain.
pub(super) fn check(set: &mut RuleSet, origins: &HashMap<String, String>) {
    let names = set.rules.iter().filter_map(|rule| Some((&*rule.domain, rule.name.as_deref()?))).collect();
    let mut lint =
        Lint { names, limits: &set.limits, has_lists: set.first_list.is_some(), warnings: &mut set.warnings };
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
    limits: &'a [Limit],
    has_lists: bool,
    warnings: &'a mut Vec<String>,
}

impl Lint<'_> {
    fn level(&mut self, level: &Level, parents: &str) {
        let mut items = Vec::new();
        for (key, values) in &level.0 {
            // Most long lists have neither nested items nor several limits, and need no search for a more general item.
            let can_hide = values.items().any(|(_, node)| !node.next.0.is_empty() || node.rules.len() > 1);
            items.extend(values.items().map(|(value, node)| (key, value, node, can_hide.then_some(values))));
        }
        items.sort_unstable_by_key(|(key, value, node, _)| (&node.place, *key, *value));
        // The general items for which a block has caused a warning. A list of blocks must not crowd out other warnings.
        let mut warned_of_block = HashSet::new();
        for (key, value, node, siblings) in items {
            if self.warnings.len() >= MAX_MESSAGES {
                return;
            }
            let label = value.map_or_else(|| key.to_vec(), |value| [key, &b"="[..], value].concat());
            let path = abbreviated(&format!("{parents}{}", String::from_utf8_lossy(&label)), MAX_PATH);
            let general = siblings.zip(value).and_then(|(siblings, value)| siblings.without(value, node));
            let lost = general.and_then(|general| {
                let lost = self.hidden_rule(general, node)?;
                let is_repeated = self.is_block(node) && !warned_of_block.insert(ptr::from_ref(general));
                (!is_repeated).then_some(lost)
            });
            let mut warn = |cause: String| self.warnings.push(format!("{}: rule {path:?}: {cause}", node.place));
            for rule in &node.rules {
                if let Some(name) = rule.replaces.iter().find(|name| !self.names.contains(&(&rule.domain, name))) {
                    warn(format!("`replaces` has {}, but no rule of the domain has that `name`", quoted(name)));
                }
            }
            if let Some(lost) = lost {
                warn(format!(
                    "the limit of {:?} does not apply to this value; repeat it in this item, or set `unlimited` there",
                    lost.path
                ));
            }
            if let Some(general) = general
                && self.has_lists
            {
                self.compare_lists(general, node);
            }
            self.level(&node.next, &(path + ","));
        }
    }

    /// Returns the first limit of a general item that has no counterpart in a more specific one.
    fn hidden_rule<'a>(&self, general: &'a Node, specific: &Node) -> Option<&'a Rule> {
        // An item with nothing but a value is the usual way to exempt it.
        let is_only_nested = specific.rules.is_empty() && !specific.next.0.is_empty();
        general.longest_limit().filter(|_| is_only_nested).or_else(|| self.lacking(general, Some(specific)))
    }

    /// Returns the first limit below `general` for which `specific` has no item.
    fn lacking<'a>(&self, general: &'a Node, specific: Option<&Node>) -> Option<&'a Rule> {
        // A block needs no nested limits if each request has a descriptor that ends at the block. Only a rule of the
        // general item shows that the proxy sends that descriptor.
        if !general.rules.is_empty() && specific.is_some_and(|item| self.is_block(item)) {
            return None;
        }
        let items = general.next.0.iter().flat_map(|(key, values)| values.items().map(move |item| (key, item)));
        let lost = items.filter_map(|(key, (value, node))| {
            let own = specific.and_then(|item| counterpart(item.next.0.get(key)?, value));
            node.longest_limit().filter(|_| own.is_none()).or_else(|| self.lacking(node, own))
        });
        lost.min_by_key(|rule| rule.index)
    }

    /// Returns whether an item refuses each request whose descriptor ends there.
    fn is_block(&self, item: &Node) -> bool {
        let mut enforced = item.rules.iter().filter(|rule| !rule.is_shadow && !rule.is_quota);
        enforced.any(|rule| rule.limit.is_some_and(|at| self.limits[at].count == 0))
    }

    /// Warns if a specific item, or an item nested in it, drops a limit from the list of its general counterpart.
    fn compare_lists(&mut self, general: &Node, specific: &Node) {
        if let Some(lost) = dropped_limit(&self.limits_of(general), &self.limits_of(specific)) {
            // The message names no rule, because the value of a customer's item may be an API key.
            self.warnings.push(format!(
                "{}: the limit \"{lost}\" does not apply here, because this item replaces the whole list at {}; repeat \
                 that limit in this item",
                specific.place, general.place
            ));
        }
        let mut pairs = Vec::new();
        for (key, values) in &general.next.0 {
            let Some(own) = specific.next.0.get(key) else { continue };
            pairs.extend(values.items().filter_map(|(value, node)| Some((node, counterpart(own, value)?))));
        }
        pairs.sort_unstable_by_key(|(general, specific)| (&specific.place, &general.place));
        for (general, specific) in pairs {
            if self.warnings.len() < MAX_MESSAGES {
                self.compare_lists(general, specific);
            }
        }
    }

    /// Returns the limits of an item, the shortest period first.
    fn limits_of(&self, item: &Node) -> Vec<Limit> {
        item.rules.iter().filter_map(|rule| Some(self.limits[rule.limit?])).collect()
    }
}

/// Returns the longest limit of a general list whose period a specific item lacks. As many limits with other periods
/// count as a deliberate choice, unless they all end sooner.
fn dropped_limit(general: &[Limit], specific: &[Limit]) -> Option<Limit> {
    // An exemption and a block need no further limits.
    let longest = specific.last()?;
    if general.len() < 2 || specific.iter().any(|limit| limit.count == 0) {
        return None;
    }
    let mut unmatched = general.to_vec();
    for limit in specific {
        if let Some(at) = unmatched.iter().position(|other| length(*other) == length(*limit)) {
            unmatched.remove(at);
        }
    }
    unmatched.retain(|lost| !specific.iter().any(|limit| is_stricter(*limit, *lost)));
    unmatched.pop().filter(|lost| specific.len() < general.len() || length(*lost) > length(*longest))
}

/// Returns whether a limit allows no more requests than another, in a period that is at least as long.
fn is_stricter(limit: Limit, other: Limit) -> bool {
    limit.count.max(limit.burst.unwrap_or(0)) <= other.count && length(limit) >= length(other)
}

/// Returns the period of a limit in seconds. Unlike their nominal length, 12 months equal a year here.
fn length(limit: Limit) -> u64 {
    match (limit.unit, limit.units / 12, limit.units % 12) {
        (Unit::Month, years, 0) => Unit::Year.seconds() * u64::from(years),
        _ => limit.period().as_secs(),
    }
}

/// Returns the item that takes the requests of another level's item with this value.
fn counterpart<'a>(values: &'a Values, value: Option<&[u8]>) -> Option<&'a Node> {
    value.map_or(values.any.as_ref(), |value| values.find(value)).map(|node| &**node)
}
