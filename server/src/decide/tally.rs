//! The metrics and warnings about requests. All labels come from rule files, never from requests.

use std::{
    fmt::Display,
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use metrics::{Counter, counter, describe_counter};

use crate::{abbreviated, quoted, rules::Rule};

use super::Outcome;

const REQUESTS: &str = "peerlimit_server_requests_total";
const DESCRIPTORS: &str = "peerlimit_server_descriptors_total";
const NEAR_LIMIT: &str = "peerlimit_server_near_limit_total";

/// The counters of one rule, by outcome. Each is registered at its first use, because files may have many idle rules.
#[derive(Debug, Default)]
pub(super) struct RuleTally {
    counters: [OnceLock<Counter>; 7],
    near_limit: OnceLock<Counter>,
    /// Whether a descriptor had a cost of 0. Both flags only control the log, so `Relaxed` is enough.
    has_checks: AtomicBool,
    has_warned: AtomicBool,
}

impl RuleTally {
    /// Counts a descriptor. Those without a rule have empty labels.
    pub(super) fn count(&self, rule: Option<&Rule>, outcome: Outcome) {
        let register = || {
            let (domain, path) = labels(rule);
            counter!(DESCRIPTORS, "domain" => domain, "rule" => path, "outcome" => outcome.label())
        };
        self.counters[outcome as usize].get_or_init(register).increment(1);
    }

    /// Counts an admission that has left little of its limit.
    pub(super) fn count_near_limit(&self, rule: Option<&Rule>) {
        let register = || {
            let (domain, path) = labels(rule);
            counter!(NEAR_LIMIT, "domain" => domain, "rule" => path)
        };
        self.near_limit.get_or_init(register).increment(1);
    }

    /// Warns once if a limit gets both checks without a cost and costs that do not fit. A proxy that reports costs
    /// after the response sends such traffic.
    pub(super) fn watch_costs(&self, rule: Option<&Rule>, cost: u64, outcome: Outcome) {
        if cost == 0 {
            self.has_checks.store(true, Relaxed);
        } else if outcome != Outcome::Allowed && self.has_checks.load(Relaxed) && !self.has_warned.swap(true, Relaxed) {
            let (domain, rule) = rule.map(|rule| (&*rule.domain, &*rule.path)).unwrap_or_default();
            tracing::warn!(
                ?domain,
                ?rule,
                "a cost above the remaining count was not charged in full; for costs that arrive after the response, \
                 set `debt: true` in the rule, and leave --all-or-nothing off"
            );
        }
    }
}

/// Returns the domain and the path of a rule.
fn labels(rule: Option<&Rule>) -> (String, String) {
    rule.map(|rule| (rule.domain.to_string(), rule.path.to_string())).unwrap_or_default()
}

/// The counters of whole requests.
#[derive(Debug)]
pub(super) struct Tally {
    pub(super) allowed: Counter,
    pub(super) refused: Counter,
    pub(super) shadow_refused: Counter,
    pub(super) without_rule: RuleTally,
    invalid: Trouble,
    unknown_domain: Trouble,
}

/// A kind of request that is not limited.
#[derive(Debug)]
struct Trouble {
    counter: Counter,
    /// Only limits the log, so `Relaxed` is enough.
    is_logged: AtomicBool,
}

impl Trouble {
    /// Counts a request, and returns whether to log it.
    fn count(&self) -> bool {
        self.counter.increment(1);
        !self.is_logged.swap(true, Relaxed)
    }
}

impl Tally {
    pub(super) fn new() -> Self {
        describe_counter!(REQUESTS, "Requests for a decision, by outcome");
        describe_counter!(DESCRIPTORS, "Descriptors in requests, by rule and outcome");
        describe_counter!(NEAR_LIMIT, "Descriptors that were within their limit but near it, by rule");
        let requests = |outcome: &'static str| counter!(REQUESTS, "outcome" => outcome);
        let trouble = |outcome| Trouble { counter: requests(outcome), is_logged: AtomicBool::new(false) };
        Self {
            allowed: requests("allowed"),
            refused: requests("refused"),
            shadow_refused: requests("shadow_refused"),
            without_rule: RuleTally::default(),
            invalid: trouble("invalid"),
            unknown_domain: trouble("unknown_domain"),
        }
    }

    pub(super) fn invalid(&self, error: &dyn Display) {
        if self.invalid.count() {
            tracing::warn!(error = ?abbreviated(&error.to_string(), 300), "request rejected; the proxy may admit it unlimited");
        }
    }

    pub(super) fn unknown_domain(&self, domain: &str) {
        if self.unknown_domain.count() {
            tracing::warn!(domain = %quoted(domain), "no rule file has the request's domain; allowing request");
        }
    }

    pub(super) fn repeat_warnings(&self) {
        self.invalid.is_logged.store(false, Relaxed);
        self.unknown_domain.is_logged.store(false, Relaxed);
    }
}
