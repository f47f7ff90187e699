//! Counts of a scope's requests by outcome, and the sum of its settled costs.

use std::{
    cell::Cell,
    sync::atomic::{
        AtomicBool, AtomicU64, AtomicUsize,
        Ordering::{Acquire, Relaxed, Release},
    },
};

use crate::bucket::{Decision, Quota};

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

/// The number of stripes that belong to one thread each, and the number of stripes that all other threads share.
///
/// An atomic addition takes as long as the table's lock, even without contention. The owner of a stripe needs none.
const OWNED: usize = 8;
const STRIPES: usize = 2 * OWNED;

/// One counter for each outcome, and one for the settled costs, on a cache line of its own.
#[derive(Debug, Default)]
#[repr(align(64))]
struct Stripe([AtomicU64; SETTLED + 1]);

const SETTLED: usize = Outcome::ALL.len();

/// The requests of one scope, counted by outcome.
#[derive(Debug, Default)]
pub struct Tally {
    stripes: [Stripe; STRIPES],
}

impl Tally {
    /// Counts one request.
    #[inline(always)]
    pub fn count(&self, outcome: impl Into<Outcome>) {
        self.add(outcome.into() as usize, 1);
    }

    #[inline(always)]
    fn add(&self, counter: usize, amount: u64) {
        let stripe = STRIPE.get();
        match self.stripes.get(stripe).filter(|_| stripe < OWNED) {
            // Relaxed ordering is enough: no other memory depends on a count.
            Some(Stripe(counts)) => counts[counter].store(counts[counter].load(Relaxed).wrapping_add(amount), Relaxed),
            None => self.add_atomically(counter, amount),
        }
    }

    #[inline(never)]
    fn add_atomically(&self, counter: usize, amount: u64) {
        if STRIPE.get() == usize::MAX {
            // A thread that is exiting cannot claim a stripe any more.
            STRIPE.set(CLAIM.try_with(|claim| claim.0).unwrap_or(OWNED));
        }
        if let Some(Stripe(counts)) = self.stripes.get(STRIPE.get()) {
            counts[counter].fetch_add(amount, Relaxed);
        }
    }

    /// Adds the final cost of a reservation. No quota is larger than the cap, and a cost of 64 bits would wrap the sum.
    pub fn add_settled_cost(&self, cost: u64) {
        self.add(SETTLED, cost.min(Quota::MAX_BURST));
    }

    /// Returns the sum of the settled costs so far.
    pub fn settled_cost(&self) -> u64 {
        self.stripes.iter().map(|stripe| stripe.0[SETTLED].load(Relaxed)).fold(0, u64::wrapping_add)
    }

    /// Returns how many requests had each outcome so far, in the order of [`Outcome::ALL`].
    pub fn totals(&self) -> [u64; Outcome::ALL.len()] {
        let mut totals = [0; Outcome::ALL.len()];
        for stripe in &self.stripes {
            for (total, count) in totals.iter_mut().zip(&stripe.0) {
                *total += count.load(Relaxed);
            }
        }
        totals
    }
}

thread_local! {
    /// The index of this thread's stripe in every tally; `usize::MAX` until it has one.
    static STRIPE: Cell<usize> = const { Cell::new(usize::MAX) };
    static CLAIM: Claim = Claim::new();
}

/// Which of the owned stripes are taken.
static IS_TAKEN: [AtomicBool; OWNED] = [const { AtomicBool::new(false) }; OWNED];

/// A thread's stripe. An owned stripe becomes free again when the thread exits.
struct Claim(usize);

impl Claim {
    fn new() -> Self {
        static NEXT_SHARED: AtomicUsize = AtomicUsize::new(0);
        // Acquire pairs with the Release in `drop`, so this thread continues from the last owner's counts.
        let owned = IS_TAKEN.iter().position(|is_taken| !is_taken.swap(true, Acquire));
        Self(owned.unwrap_or_else(|| OWNED + NEXT_SHARED.fetch_add(1, Relaxed) % OWNED))
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        if let Some(is_taken) = IS_TAKEN.get(self.0) {
            // Other destructors of this thread may still count requests.
            STRIPE.set(OWNED);
            is_taken.store(false, Release);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, thread};

    use super::*;

    #[test]
    fn requests_of_many_threads_are_all_counted() {
        let tally = Arc::new(Tally::default());
        let count = |tally: Arc<Tally>| move || (0..10_000).for_each(|_| tally.count(Outcome::Refused));
        let threads: Vec<_> = (0..20).map(|_| thread::spawn(count(Arc::clone(&tally)))).collect();
        threads.into_iter().for_each(|thread| thread.join().unwrap());
        tally.count(Outcome::Exempt);
        assert_eq!(tally.totals(), [0, 200_000, 0, 1]);
    }
}
