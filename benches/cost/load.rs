//! The quota, and the requests that a cluster receives.

use std::{fmt, iter, time::Duration};

use peerlimit::Quota;
use rand::{RngExt as _, SeedableRng as _, rngs::Xoshiro256PlusPlus};

pub const QUOTA: Quota = Quota::per_minute(100);
/// The number of keys that stay far below their quota.
const QUIET_KEYS: u32 = 100_000;
/// The share of requests that come from spent keys, if a load has any.
const SPENT_SHARE: f64 = 0.1;

#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Load {
    /// Requests per second, in the whole cluster.
    pub rate: u32,
    /// Whether some keys have used their burst, and keep sending twice their quota.
    pub has_spent_keys: bool,
}

impl Load {
    pub const fn quiet(rate: u32) -> Self {
        Self { rate, has_spent_keys: false }
    }

    pub const fn spent(rate: u32) -> Self {
        Self { rate, has_spent_keys: true }
    }

    /// Returns the keys whose burst must be used before the load begins. Each load has its own.
    pub fn spent_keys(self) -> Vec<String> {
        let rate_of_all = if self.has_spent_keys { SPENT_SHARE * f64::from(self.rate) } else { 0.0 };
        let rate_of_key = 2.0 * QUOTA.count() as f64 / QUOTA.period().as_secs_f64();
        (0..(rate_of_all / rate_of_key).round() as u32).map(|key| format!("spent:{}:{key}", self.rate)).collect()
    }

    /// Returns the requests for one of `nodes` nodes, as a Poisson process: the pause before each request, and its key.
    pub fn requests(self, nodes: u32, seed: u32) -> impl Iterator<Item = (Duration, String)> {
        let (mut rng, spent_keys) = (Xoshiro256PlusPlus::seed_from_u64(seed.into()), self.spent_keys());
        let mean_pause = f64::from(nodes) / f64::from(self.rate);
        iter::repeat_with(move || {
            let key = if self.has_spent_keys && rng.random_bool(SPENT_SHARE) {
                spent_keys[rng.random_range(0..spent_keys.len())].clone()
            } else {
                format!("user:{}", rng.random_range(0..QUIET_KEYS))
            };
            (Duration::from_secs_f64(mean_pause * (1.0 - rng.random::<f64>()).ln().abs()), key)
        })
    }
}

impl fmt::Display for Load {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{}k {}", self.rate / 1_000, if self.has_spent_keys { "spent" } else { "quiet" }))
    }
}
