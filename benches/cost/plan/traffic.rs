//! The customers of a paid API, and their requests.

use std::{iter, mem, time::Duration};

use peerlimit_benches::plan::Customer;
use rand::{RngExt as _, SeedableRng as _, rngs::Xoshiro256PlusPlus};

/// Requests per second, in the whole cluster.
pub const RATE: f64 = 2_000.0;
/// The busiest tenth has the plan `pro`.
const CUSTOMERS: u64 = 200_000;
/// Flattens Zipf's law, so that the busiest customer uses about half of its minute.
const SKIPPED_RANKS: f64 = 50.0;
const ABUSERS: u64 = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Traffic {
    /// All customers stay within their plans.
    Honest,
    /// A tenth of the requests come from free customers at twenty times their minute.
    Abusive,
    /// The same, but these customers have spent their month.
    Spent,
}

impl Traffic {
    pub const ALL: [Self; 3] = [Self::Honest, Self::Abusive, Self::Spent];

    /// Each traffic has its own abusers.
    pub fn abusers(self) -> Vec<Customer> {
        (0..ABUSERS).map(|number| Customer { id: CUSTOMERS + self as u64 * ABUSERS + number, plan: "free" }).collect()
    }

    /// Returns the requests for one node, each with the pause before it.
    ///
    /// An honest customer loads a page with one to five requests at once, each on a random node. So all nodes draw the
    /// same requests, and keep their own.
    pub fn requests(self, node: u32, nodes: u32) -> impl Iterator<Item = (Duration, Customer)> {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(self as u64);
        let abusers = self.abusers();
        let abuse = if self == Self::Honest { 0.0 } else { RATE / 10.0 };
        let events = (RATE - abuse) / 3.0 + abuse;
        let mut pause = Duration::ZERO;
        let event = move || {
            pause += Duration::from_secs_f64((1.0 - rng.random::<f64>()).ln().abs() / events);
            let (customer, size) = if rng.random_bool(abuse / events) {
                (abusers[rng.random_range(0..abusers.len())], 1)
            } else {
                let id = (SKIPPED_RANKS * (rng.random::<f64>() * (CUSTOMERS as f64 / SKIPPED_RANKS).ln_1p()).exp_m1())
                    as u64;
                (Customer { id, plan: if id < CUSTOMERS / 10 { "pro" } else { "free" } }, rng.random_range(1..=5))
            };
            let own = (0..size).map(|_| rng.random_range(0..nodes)).filter(|chosen| *chosen == node);
            own.map(|_| (mem::take(&mut pause), customer)).collect::<Vec<_>>()
        };
        iter::repeat_with(event).flatten()
    }
}
