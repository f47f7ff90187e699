//! Numbers that all instances add up, and that start at 0 in each hour.
//!
//! They are the counts of a scope that limits nothing. So peers and snapshots get only hashes of their keys.

use std::time::SystemTime;

use peerlimit::{Limiter, Quota, Scope, ScopeError, Window};

/// What a number counts. Instances must agree on the values, which start the keys.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Topic {
    Permits = 0,
    Refusals = 1,
    Reports = 2,
}

#[derive(Debug)]
pub(crate) struct Hourly(Scope);

impl Hourly {
    /// Returns the numbers of a node. The first call creates their scope.
    pub(crate) fn of(limiter: &Limiter) -> Result<Self, ScopeError> {
        limiter.try_scope("hourly", Quota::per_calendar(u32::MAX.into(), Window::Hour)).map(Self)
    }

    pub(crate) fn add(&self, topic: Topic, key: &[u8], amount: u64) {
        if amount != 0 {
            self.0.charge([&[topic as u8], key].concat(), amount);
        }
    }

    pub(crate) fn get(&self, topic: Topic, key: &[u8]) -> u64 {
        self.0.usage([&[topic as u8], key].concat()).used
    }

    /// Returns the start of the current hour.
    pub(crate) fn since(&self) -> SystemTime {
        self.0.usage([]).window.map_or(SystemTime::UNIX_EPOCH, |window| window.start)
    }
}
