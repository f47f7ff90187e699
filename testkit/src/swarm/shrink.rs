//! The search for a short script that still fails.

use tracing_subscriber::{filter::LevelFilter, prelude::*};

use super::{
    script::Step,
    setup::Setup,
    world::{Failure, World},
};
use crate::sim::env_number;

/// The most scripts that a search plays, unless `PEERLIMIT_SHRINK_RUNS` sets another number.
const MAX_RUNS: u64 = 300;

/// Removes steps as long as the script still fails, and returns the remaining steps with their failure.
///
/// A removed step changes the timing of later datagrams, so a fault that depends on a lost datagram shrinks less.
pub fn shrink(setup: &Setup, steps: Vec<Step>, failure: Failure) -> (Vec<Step>, Failure) {
    let _quiet = tracing_subscriber::registry().with(LevelFilter::OFF).set_default();
    let mut search =
        Search { setup, steps, failure, runs_left: env_number("PEERLIMIT_SHRINK_RUNS").unwrap_or(MAX_RUNS) };
    if let Some(key) = search.failure.key {
        search.try_without(|_, step| step.action.key().is_some_and(|other| other != key));
    }
    let mut size = search.steps.len().div_ceil(2);
    while size > 0 && search.runs_left > 0 {
        let (mut from, before) = (0, search.steps.len());
        while from < search.steps.len() {
            if !search.try_without(|at, _| (from..from + size).contains(&at)) {
                from += size;
            }
        }
        // Single steps are tried again until none can be removed.
        size = if size == 1 && search.steps.len() < before { 1 } else { size / 2 };
    }
    (search.steps, search.failure)
}

struct Search<'a> {
    setup: &'a Setup,
    steps: Vec<Step>,
    failure: Failure,
    runs_left: u64,
}

impl Search<'_> {
    /// Removes the chosen steps if the script fails without them. Returns whether it does.
    fn try_without(&mut self, is_removed: impl Fn(usize, &Step) -> bool) -> bool {
        let Some(runs_left) = self.runs_left.checked_sub(1) else { return false };
        self.runs_left = runs_left;
        let kept = self.steps.iter().enumerate().filter(|(at, step)| !is_removed(*at, step));
        let steps: Vec<Step> = kept.map(|(_, step)| step.clone()).collect();
        let Err(failure) = World::play(self.setup, &steps, None) else { return false };
        // A wrong count must not turn into a failure of another kind.
        if failure.key.is_some() != self.failure.key.is_some() {
            return false;
        }
        (self.steps, self.failure) = (steps, failure);
        true
    }
}
