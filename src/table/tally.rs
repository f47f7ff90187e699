//! Counts of a scope's requests by outcome. Without the feature `metrics`, no request is counted.

use std::{
    cell::Cell,
    sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
};

use crossbeam_utils::CachePadded;

use crate::bucket::Decision;

/// The outcome of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The quota allowed the request.
    Allowed,
    /// The request was refused.
    Refused,
    /// The quota refused the request, but the request passed because its scope is in shadow mode.
    ShadowRefused,
    /// The request was allowed because its key is exempt.
    Exempt,
}

impl Outcome {
    /// All outcomes, in the order of [`Tally::totals`].
    pub const ALL: [Self; 4] = [Self::Allowed, Self::Refused, Self::ShadowRefused, Self::Exempt];

    /// Returns the name of the outcome in metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Allowed => "allowed",
            Self::Refused => "refused",
            Self::ShadowRefused => "shadow_refused",
            Self::Exempt => "exempt",
        }
    }
}

impl From<&Decision> for Outcome {
    #[inline]
    fn from(decision: &Decision) -> Self {
        match (decision.exempt, decision.shadowed, decision.allowed) {
            (true, ..) => Self::Exempt,
            (_, true, _) => Self::ShadowRefused,
            (.., true) => Self::Allowed,
            (.., false) => Self::Refused,
        }
    }
}

/// The number of cache lines over which the counts are spread, so that threads rarely wait for each other.
const STRIPES: usize = if cfg!(feature = "metrics") { 8 } else { 1 };

/// The requests of one scope, counted by outcome.
#[derive(Debug, Default)]
pub struct Tally {
    stripes: [CachePadded<[AtomicU64; Outcome::ALL.len()]>; STRIPES],
}

impl Tally {
    /// Counts one request.
    // Always inlined, so that this function costs nothing if the feature `metrics` is off.
    #[inline(always)]
    pub fn count(&self, outcome: impl Into<Outcome>) {
        if cfg!(feature = "metrics") {
            let stripe = &self.stripes[own_stripe()];
            // Relaxed ordering is enough: no other memory depends on a count.
            stripe[outcome.into() as usize].fetch_add(1, Relaxed);
        }
    }

    /// Returns how many requests had each outcome so far, in the order of [`Outcome::ALL`].
    pub fn totals(&self) -> [u64; Outcome::ALL.len()] {
        let mut totals = [0; Outcome::ALL.len()];
        for stripe in &self.stripes {
            for (total, count) in totals.iter_mut().zip(stripe.iter()) {
                *total += count.load(Relaxed);
            }
        }
        totals
    }
}

/// Returns the index of this thread's set of counters. Threads are assigned round-robin.
#[cfg_attr(not(feature = "metrics"), allow(clippy::modulo_one, reason = "there is one stripe without metrics"))]
#[inline]
fn own_stripe() -> usize {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    thread_local! {
        static OWN: Cell<usize> = const { Cell::new(usize::MAX) };
    }
    // Fall back to index 0 if the thread is exiting and its thread-local is already destroyed.
    OWN.try_with(|own| {
        if own.get() == usize::MAX {
            own.set(NEXT.fetch_add(1, Relaxed) % STRIPES);
        }
        own.get()
    })
    .unwrap_or_default()
}

#[cfg(all(test, feature = "metrics"))]
mod tests;
