//! The fields of rule files, and their checks.

use std::{collections::HashMap, rc::Rc, sync::Arc};

use crate::{
    abbreviated,
    limit::{Limit, Unit},
    quoted,
};

use super::{
    Dialect, Level, LoadError, MAX_LIMITS, Node, Rule, RuleSet,
    yaml::{self, Fault, Field, Value, fault},
};

/// The most items in all lists of `descriptors`.
const MAX_ITEMS: usize = 50_000;
/// The most levels of `descriptors`.
const MAX_DEPTH: usize = 16;
/// The most wildcards for one key in one list. A request may be compared with all of them.
const MAX_WILDCARDS: usize = 2_000;
/// The longest domain, key, value or name, in bytes.
const MAX_TEXT: usize = 4_096;
/// The longest path of a rule in messages and metrics, in characters.
const MAX_PATH: usize = 200;

const FILE_FIELDS: &[&str] = &["domain", "descriptors"];
const ITEM_FIELDS: &[&str] =
    &["key", "value", "rate_limit", "descriptors", "shadow_mode", "share_threshold", "quota_mode", "metadata"];
const LIMIT_FIELDS: &[&str] = &["unit", "requests_per_unit", "unlimited", "name", "replaces", "burst", "exact", "debt"];
/// Fields that only affect the statistics of envoyproxy/ratelimit. They are ignored wherever they are.
const STATISTICS_FIELDS: &[&str] = &["detailed_metric", "value_to_metric"];

/// Collects the rules of several files.
#[derive(Default)]
pub(super) struct Parser {
    dialect: Dialect,
    set: RuleSet,
    /// The first file of each domain.
    origins: HashMap<String, String>,
    expanded: usize,
    items: usize,
    domain: Arc<str>,
    /// The items from the top level down to the current one. After an error, they name its rule.
    stack: Vec<Step>,
}

struct Step {
    /// `key` or `key=value`.
    label: String,
    /// The item's wildcard, if it has `share_threshold`.
    shared: Option<Arc<str>>,
}

impl Parser {
    pub(super) fn new(dialect: Dialect) -> Self {
        Self { dialect, ..Self::default() }
    }

    pub(super) fn add(&mut self, file: &str, text: &str) -> Result<(), LoadError> {
        self.file(file, text).map_err(|Fault { line, cause }| {
            let rule = if self.stack.is_empty() { String::new() } else { format!(": rule {:?}", self.path()) };
            LoadError { place: format!("{file}:{line}{rule}"), cause: cause + &yaml::hint(text).unwrap_or_default() }
        })
    }

    pub(super) fn finish(self) -> RuleSet {
        self.set
    }

    fn path(&self) -> String {
        abbreviated(&self.stack.iter().map(|step| &*step.label).collect::<Vec<_>>().join(","), MAX_PATH)
    }

    fn file(&mut self, file: &str, text: &str) -> Result<(), Fault> {
        let root = yaml::parse(text, &mut self.expanded)?;
        let fields = Fields::of(&root, "a rule file")?;
        fields.allow(FILE_FIELDS)?;
        let domain = fields.required_text("domain")?;
        if let Some(first) = self.origins.insert(domain.to_owned(), file.to_owned())
            && !self.dialect.merge_domains
        {
            let cause = format!("the domain {} is also in {first}; --merge-domains allows that", quoted(domain));
            return Err(fields.fault("domain", cause));
        }
        self.domain = domain.into();
        let mut level = self.set.domains.remove(domain).unwrap_or_default();
        self.descriptors(&fields, &mut level)?;
        self.set.domains.insert(domain.to_owned(), level);
        Ok(())
    }

    fn descriptors(&mut self, parent: &Fields<'_>, level: &mut Level) -> Result<(), Fault> {
        parent.list("descriptors")?.iter().try_for_each(|item| self.item(item, level))
    }

    fn item(&mut self, item: &yaml::Node, level: &mut Level) -> Result<(), Fault> {
        let fields = Fields::of(item, "an item of `descriptors`")?;
        // A misspelled `key` is better reported by its spelling than as missing.
        let key = fields.required_text("key").or_else(|missing| fields.allow(ITEM_FIELDS).and(Err(missing)))?;
        let value = fields.text("value")?;
        let label = abbreviated(&value.map_or_else(|| key.to_owned(), |value| format!("{key}={value}")), MAX_PATH);
        let wildcard = value.filter(|value| value.contains('*')).map(Arc::<str>::from);
        let is_shared = fields.flag("share_threshold")? == Some(true);
        self.stack.push(Step { label, shared: wildcard.clone().filter(|_| is_shared) });
        fields.allow(ITEM_FIELDS)?;
        self.items += 1;
        if self.items > MAX_ITEMS {
            return Err(fields.fault("key", format!("the files have more than {MAX_ITEMS} descriptors")));
        } else if self.stack.len() > MAX_DEPTH {
            return Err(fields.fault("key", format!("more than {MAX_DEPTH} levels of descriptors")));
        } else if is_shared && wildcard.is_none() {
            return Err(fields.fault("share_threshold", "`share_threshold` needs a `value` with a `*`"));
        } else if fields.flag("quota_mode")? == Some(true) {
            return Err(fields.fault("quota_mode", "`quota_mode` is not supported"));
        }
        let is_shadow = fields.flag("shadow_mode")? == Some(true);
        let rule = fields.get("rate_limit").map(|limit| self.rule(limit, is_shadow)).transpose()?;
        let mut node = Node { rule, next: Level::default() };
        self.descriptors(&fields, &mut node.next)?;

        let values = level.0.entry(key.as_bytes().into()).or_default();
        let is_duplicate = match (wildcard, value) {
            (Some(_), _) if values.wildcards.len() == MAX_WILDCARDS => {
                return Err(fields.fault("value", format!("more than {MAX_WILDCARDS} wildcards for one key")));
            }
            (Some(wildcard), _) => {
                let exists = values.wildcards.iter().any(|(other, _)| *other == wildcard);
                values.wildcards.push((wildcard, node));
                exists
            }
            (None, Some(value)) => values.literal.insert(value.as_bytes().into(), node).is_some(),
            (None, None) => values.any.replace(node).is_some(),
        };
        if is_duplicate {
            return Err(fields.fault("key", "duplicate: an earlier item at this level has the same key and value"));
        }
        self.stack.pop();
        Ok(())
    }

    fn rule(&mut self, node: &yaml::Node, is_shadow: bool) -> Result<Arc<Rule>, Fault> {
        let fields = Fields::of(node, "`rate_limit`")?;
        fields.allow(LIMIT_FIELDS)?;
        let name = fields.text("name")?;
        let mut replaces = Vec::new();
        for item in fields.list("replaces")? {
            let item = Fields::of(item, "an item of `replaces`")?;
            item.allow(&["name"])?;
            let replaced = item.required_text("name")?;
            if Some(replaced) == name {
                return Err(item.fault("name", format!("the rule {} replaces itself", quoted(replaced))));
            }
            replaces.push(replaced.to_owned());
        }
        let limit = if fields.flag("unlimited")? == Some(true) {
            if let Some(field) = ["unit", "burst"].into_iter().find(|field| !matches!(fields.text(field), Ok(None))) {
                return Err(fields.fault(field, format!("`unlimited` cannot be combined with `{field}`")));
            }
            None
        } else {
            Some(self.limit(&fields)?)
        };
        let shared = self.stack.iter().enumerate().filter_map(|(depth, step)| Some((depth, step.shared.clone()?)));
        let rule = Arc::new(Rule {
            index: self.set.rules.len(),
            domain: Arc::clone(&self.domain),
            path: self.path().into(),
            name: name.map(Arc::from),
            replaces,
            limit,
            is_shadow,
            is_exact: fields.flag("exact")?.unwrap_or(self.dialect.exact) && limit.is_some(),
            allows_debt: fields.flag("debt")? == Some(true) && limit.is_some(),
            shared: shared.collect(),
        });
        self.set.rules.push(Arc::clone(&rule));
        Ok(rule)
    }

    /// Returns the position of the rule's limit among the different limits.
    fn limit(&mut self, fields: &Fields<'_>) -> Result<usize, Fault> {
        let unit = fields.required_text("unit")?;
        let unit = Unit::from_name(unit).ok_or_else(|| {
            let units = Unit::ALL.map(Unit::name).join(", ");
            fields.fault("unit", format!("`unit` is {}, must be one of {units}", quoted(unit)))
        })?;
        let count = fields.number("requests_per_unit")?;
        let count = count.ok_or_else(|| fields.fault("unit", "`requests_per_unit` is missing; 0 refuses all"))?;
        let mut limit = Limit::new(count, unit, self.dialect.token_buckets);
        limit.burst = fields.number("burst")?.filter(|_| count != 0).or(limit.burst);
        limit.quota().map_err(|error| fields.fault("requests_per_unit", format!("{limit}: {error}")))?;
        let limits = &mut self.set.limits;
        if let Some(index) = limits.iter().position(|other| *other == limit) {
            return Ok(index);
        } else if limits.len() == MAX_LIMITS {
            let cause = format!("the files have more than {MAX_LIMITS} different limits");
            return Err(fields.fault("requests_per_unit", cause));
        }
        limits.push(limit);
        Ok(limits.len() - 1)
    }
}

/// A mapping. A field without a value counts as missing.
struct Fields<'a> {
    line: usize,
    fields: &'a [Field],
}

impl<'a> Fields<'a> {
    fn of(node: &'a yaml::Node, what: &str) -> Result<Self, Fault> {
        match &node.value {
            Value::Map(fields) => Ok(Self { line: node.line, fields }),
            _ => Err(wrong_type(node, what, "a mapping of the form `field: value`")),
        }
    }

    fn allow(&self, names: &[&str]) -> Result<(), Fault> {
        let is_unknown = |field: &&Field| !names.contains(&&*field.name) && !STATISTICS_FIELDS.contains(&&*field.name);
        let Some(Field { name, line, .. }) = self.fields.iter().find(is_unknown) else { return Ok(()) };
        let homes =
            [(ITEM_FIELDS, "next to `key`"), (LIMIT_FIELDS, "inside `rate_limit`"), (FILE_FIELDS, "at the top level")];
        let cause = match homes.iter().find(|(names, _)| names.contains(&&**name)) {
            Some((_, home)) => format!("the field {} belongs {home}; check the indentation", quoted(name)),
            None => format!("unknown field {}, expected one of {}", quoted(name), names.join(", ")),
        };
        Err(fault(*line, cause))
    }

    fn find(&self, name: &str) -> Option<&'a Field> {
        self.fields.iter().find(|field| *field.name == *name)
    }

    fn get(&self, name: &str) -> Option<&'a yaml::Node> {
        self.find(name).map(|field| &*field.node).filter(|node| !matches!(node.value, Value::Null))
    }

    /// Returns an error at the line of a field, or at the start of the mapping if the field is missing.
    fn fault(&self, name: &str, cause: impl Into<String>) -> Fault {
        fault(self.find(name).map_or(self.line, |field| field.line), cause)
    }

    fn list(&self, name: &str) -> Result<&'a [Rc<yaml::Node>], Fault> {
        match self.get(name) {
            None => Ok(&[]),
            Some(yaml::Node { value: Value::List(items), .. }) => Ok(items),
            Some(node) => Err(wrong_type(node, &format!("`{name}`"), "a list")),
        }
    }

    /// Returns a value as it is written. Empty text counts as missing.
    fn text(&self, name: &str) -> Result<Option<&'a str>, Fault> {
        let Some(node) = self.get(name) else { return Ok(None) };
        let Value::Text(text) = &node.value else { return Err(wrong_type(node, &format!("`{name}`"), "one value")) };
        if text.len() > MAX_TEXT {
            return Err(self.fault(name, format!("`{name}` has {} bytes, must have at most {MAX_TEXT}", text.len())));
        }
        Ok(Some(text.as_str()).filter(|text| !text.is_empty()))
    }

    fn required_text(&self, name: &str) -> Result<&'a str, Fault> {
        self.text(name)?.ok_or_else(|| self.fault(name, format!("`{name}` is missing or empty")))
    }

    /// Accepts the spellings of YAML 1.1, as envoyproxy/ratelimit does.
    fn flag(&self, name: &str) -> Result<Option<bool>, Fault> {
        let Some(text) = self.text(name)? else { return Ok(None) };
        match &*text.to_ascii_lowercase() {
            "true" | "yes" | "y" | "on" => Ok(Some(true)),
            "false" | "no" | "n" | "off" => Ok(Some(false)),
            _ => Err(self.fault(name, format!("`{name}` is {}, must be true or false", quoted(text)))),
        }
    }

    fn number(&self, name: &str) -> Result<Option<u32>, Fault> {
        let Some(text) = self.text(name)? else { return Ok(None) };
        let invalid = |bound: &str| self.fault(name, format!("`{name}` is {}, must be {bound}", quoted(text)));
        let digits = text.trim_start_matches('+').replace('_', "");
        let number = match digits.split_at_checked(2) {
            Some(("0x", rest)) => u32::from_str_radix(rest, 16),
            Some(("0o", rest)) => u32::from_str_radix(rest, 8),
            Some(("0b", rest)) => u32::from_str_radix(rest, 2),
            _ => digits.parse(),
        };
        match number {
            Ok(8..) if matches!(digits.as_bytes(), [b'0', b'0'..=b'9', ..]) => {
                Err(invalid("written without a leading 0, which means octal in some versions of YAML"))
            }
            Ok(number) => Ok(Some(number)),
            Err(_) => Err(invalid(&format!("a whole number from 0 to {}", u32::MAX))),
        }
    }
}

fn wrong_type(node: &yaml::Node, what: &str, expected: &str) -> Fault {
    let found = match &node.value {
        Value::Null => "empty".to_owned(),
        Value::Text(text) => quoted(text),
        Value::List(_) => "a list".to_owned(),
        Value::Map(_) => "a mapping".to_owned(),
    };
    fault(node.line, format!("{what} is {found}, must be {expected}"))
}
