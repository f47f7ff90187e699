//! A `rate_limit` that is a list of limits.
//!
//! Each limit is a rule. All count under the key of the descriptor, as a single limit does, so only their scopes keep
//! their counts apart. No name depends on the other limits or on their order.

use std::sync::Arc;

use crate::{abbreviated, limit::Limit, quoted};

use super::{Exactness, MAX_TITLE, Rule};

/// The most limits in a list. Each adds to the work for a descriptor.
const MAX_LIMITS: usize = 5;
/// The number of exact limits whose timeouts fit into the wait of our files for proxies.
const AWAITED_EXACT_LIMITS: usize = 2;

/// The limits of one item, in the order of the file.
pub(super) struct List(Vec<(Limit, Rule)>);

impl List {
    /// Returns an empty list that is to get `length` limits.
    pub(super) fn new(length: usize) -> Result<Self, String> {
        if !(1..=MAX_LIMITS).contains(&length) {
            return Err(format!("`rate_limit` has {length} limits, must have 1 to {MAX_LIMITS}"));
        }
        Ok(Self(Vec::with_capacity(length)))
    }

    /// Adds a rule, or returns why it cannot be in the list. `limits` are those of the rule set.
    pub(super) fn push(&mut self, rule: Rule, limits: &[Limit]) -> Result<(), String> {
        let Some(limit) = rule.limit.map(|at| limits[at]) else {
            return Err("`unlimited` cannot be in a list; write `rate_limit: { unlimited: true }`".into());
        };
        for (number, (other_limit, other)) in (1..).zip(&self.0) {
            if other_limit.scope_key() == limit.scope_key() {
                let kind = if limit.burst.is_some() { "token buckets" } else { "windows" };
                return Err(format!(
                    "this limit and limit {number} of the list are both {kind} with `unit: {}`, so they can share a \
                     count; give the new one a `scope` of its own",
                    limit.unit.name()
                ));
            }
            if let Some(name) = replaced_name(&rule, other).or_else(|| replaced_name(other, &rule)) {
                return Err(format!("`replaces` has {}, so that limit of the same list never applies", quoted(name)));
            }
        }
        self.0.push((limit, rule));
        Ok(())
    }

    /// Returns a warning if a proxy may give up before the exact limits have timed out.
    pub(super) fn long_wait(&self) -> Option<String> {
        let count = self.0.iter().filter(|(_, rule)| rule.exactness != Exactness::Ordinary).count();
        (count > AWAITED_EXACT_LIMITS).then(|| {
            format!(
                "the list has {count} exact limits, whose timeouts add up, but our files for proxies wait for only \
                 {AWAITED_EXACT_LIMITS}; set `exact: false` in some, or let the proxy wait longer"
            )
        })
    }

    /// Returns the rules, the shortest period first. If there are several, their paths get suffixes.
    pub(super) fn into_rules(mut self) -> Vec<Rule> {
        if self.0.len() > 1 {
            self.0.sort_by_cached_key(|(limit, _)| (limit.period(), suffix(*limit)));
            for (limit, rule) in &mut self.0 {
                add_suffix(rule, &suffix(*limit));
            }
        }
        self.0.into_iter().map(|(_, rule)| rule).collect()
    }
}

fn replaced_name<'a>(rule: &Rule, other: &'a Rule) -> Option<&'a str> {
    other.name.as_deref().filter(|name| rule.replaces.iter().any(|replaced| replaced == name))
}

/// Returns a text such as `@day`, `@second.bucket` or `@day-trial`, which differs between the limits of a list.
fn suffix(limit: Limit) -> String {
    let kind = if limit.burst.is_some() { ".bucket" } else { "" };
    let scope = limit.scope.map(|name| format!("-{name}")).unwrap_or_default();
    format!("@{}{kind}{scope}", limit.unit.name())
}

fn add_suffix(rule: &mut Rule, suffix: &str) {
    let path = Arc::<str>::from(format!("{}{suffix}", rule.path));
    if rule.name.is_none() {
        // A cut at the end would give all limits of the list the same title.
        rule.title = if path.chars().count() <= MAX_TITLE {
            Arc::clone(&path)
        } else {
            (abbreviated(&rule.path, MAX_TITLE - suffix.len() - "...".len()) + suffix).into()
        };
    }
    rule.path = path;
    rule.keys = format!("{}{suffix}", rule.keys).into();
}
