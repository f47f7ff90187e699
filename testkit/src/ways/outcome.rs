//! What a way and its reference are compared by.

use std::fmt::Debug;

use peerlimit::{Decision, Reason, ScopeStats, Usage};

use super::{history::Key, settings::SCOPE_LIMIT};

/// A part of an outcome that can differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Aspect {
    Admitted,
    Cause,
    Remaining,
    Counts,
    Bans,
    Stats,
    AmpleCount,
}

/// What the caller of one request learns. A field is `None` if the way does not report it.
#[derive(Clone, Copy, Debug)]
pub struct Seen {
    pub is_admitted: bool,
    pub cause: Option<Cause>,
    pub remaining: Option<u64>,
}

/// Why a request was refused, or would have been.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cause {
    pub reason: Option<Reason>,
    pub is_shadowed: bool,
}

/// Returns whether an answer describes the limit under test, and not an ample or an unlimited one.
pub fn is_limit_under_test(limit: u64) -> bool {
    limit <= 2 * SCOPE_LIMIT
}

impl Seen {
    /// The answer of a call that has returned an error.
    pub const FAILED: Self = Self {
        is_admitted: false,
        cause: Some(Cause { reason: Some(Reason::OwnerTimeout), is_shadowed: false }),
        remaining: None,
    };

    pub fn of<E>(answer: Result<Decision, E>) -> Self {
        answer.map_or(Self::FAILED, Self::decided)
    }

    pub fn decided(decision: Decision) -> Self {
        let has_count = is_limit_under_test(decision.limit) && decision.reason() != Some(Reason::OwnerTimeout);
        Self {
            is_admitted: decision.allowed,
            cause: Some(Cause { reason: decision.reason(), is_shadowed: decision.shadowed }),
            remaining: has_count.then_some(decision.remaining),
        }
    }

    pub fn waited(is_admitted: bool) -> Self {
        Self { is_admitted, cause: None, remaining: None }
    }

    /// Completes the answer of a peek with the permits that remain after its charge.
    pub async fn charged_if_admitted<E>(self, charge: impl AsyncFnOnce() -> Result<Decision, E>) -> Self {
        if self.is_admitted { Self { remaining: Self::of(charge().await).remaining, ..self } } else { self }
    }
}

/// What a node reports of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Count {
    pub used: u64,
    pub limit: u64,
    pub is_blocked: bool,
    pub is_exempt: bool,
}

impl From<Usage> for Count {
    fn from(usage: Usage) -> Self {
        Self { used: usage.used, limit: usage.limit, is_blocked: usage.blocked, is_exempt: usage.exempt }
    }
}

/// The sums of the statistics of all nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    allowed: u64,
    refused: u64,
    shadow_refused: u64,
    exempt: u64,
}

impl Stats {
    pub fn plus(self, node: ScopeStats) -> Self {
        Self {
            allowed: self.allowed + node.allowed,
            refused: self.refused + node.refused,
            shadow_refused: self.shadow_refused + node.shadow_refused,
            exempt: self.exempt + node.exempt,
        }
    }
}

/// The count of the ample limit, which must hold just the admitted requests.
#[derive(Clone, Copy, Debug)]
pub struct AmpleCount {
    pub used: u64,
    pub admitted: u64,
}

/// The result of a history.
#[derive(Debug, Default)]
pub struct Outcome {
    pub admitted: usize,
    /// The answer to each request. It is empty for a burst, whose order is arbitrary.
    pub answers: Vec<Seen>,
    /// The count of each key, on each node.
    pub counts: Vec<(Key, Count)>,
    /// The banned keys of each node.
    pub bans: Vec<Key>,
    /// `None` for a store's own limiter.
    pub stats: Option<Stats>,
    pub ample: Option<AmpleCount>,
}

impl Outcome {
    /// Returns each difference from the outcome of the reference, sorted by its aspect.
    pub fn differences(&self, right: &Self) -> Vec<(Aspect, String)> {
        let mut found = Differences::default();
        for (at, (seen, right)) in self.answers.iter().zip(&right.answers).enumerate() {
            let what = format_args!("request {at}");
            found.compare(Aspect::Admitted, what, seen.is_admitted, right.is_admitted);
            if seen.cause.is_some() {
                found.compare(Aspect::Cause, what, seen.cause, right.cause);
            }
            if let Some((seen, right)) = seen.remaining.zip(right.remaining) {
                found.compare(Aspect::Remaining, what, seen, right);
            }
        }
        found.compare(Aspect::Admitted, "the total", self.admitted, right.admitted);
        for ((key, seen), (_, right)) in self.counts.iter().zip(&right.counts) {
            found.compare(Aspect::Counts, key, seen, right);
        }
        found.compare(Aspect::Bans, "the list", &self.bans, &right.bans);
        if self.stats.is_some() {
            found.compare(Aspect::Stats, "the sum", self.stats, right.stats);
        }
        if let Some(AmpleCount { used, admitted }) = self.ample {
            found.compare(Aspect::AmpleCount, "the sum", used, admitted);
        }
        found.0.sort_by_key(|(aspect, _)| *aspect);
        found.0
    }
}

#[derive(Default)]
struct Differences(Vec<(Aspect, String)>);

impl Differences {
    fn compare<T: PartialEq + Debug>(&mut self, aspect: Aspect, what: impl Debug, seen: T, right: T) {
        if seen != right {
            self.0.push((aspect, format!("{what:?} has {seen:?} instead of {right:?}")));
        }
    }
}
