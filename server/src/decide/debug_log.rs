//! The log of decisions, at the level `debug`.

use crate::{abbreviated, notation, proto::Descriptor, quoted, rules::Rule};

use super::{Outcome, Status};

/// The longest descriptor in the log, in bytes.
const MAX_DESCRIPTOR: usize = 1_024;

pub(super) fn decided(
    domain: &str,
    descriptor: &Descriptor,
    cost: u64,
    rule: Option<&Rule>,
    status: &Status,
    outcome: Outcome,
) {
    let without_rule = if descriptor.limit.is_some() { "limit of the descriptor" } else { "no rule" };
    tracing::debug!(
        domain = %quoted(domain),
        descriptor = %text(descriptor),
        rule = rule.map_or(without_rule, |rule| &rule.path),
        limit = status.limit.map(|limit| limit.to_string()),
        cost,
        refund = descriptor.is_negative_hits.then_some(true),
        outcome = outcome.label(),
        remaining = status.decision.map(|decision| decision.remaining),
        "descriptor decided"
    );
}

#[cold]
pub(super) fn unknown_domain(domain: &str, descriptors: &[Descriptor]) {
    for descriptor in descriptors {
        let rule = "no rule";
        let outcome = "unknown_domain";
        tracing::debug!(domain = %quoted(domain), descriptor = %text(descriptor), rule, outcome, "descriptor decided");
    }
}

fn text(descriptor: &Descriptor) -> String {
    let mut entries = descriptor.entries.clone();
    for entry in &mut entries {
        entry.key.truncate(MAX_DESCRIPTOR);
        entry.value.truncate(MAX_DESCRIPTOR);
    }
    abbreviated(&notation::encode(&entries), MAX_DESCRIPTOR)
}
