//! Counts the decisions of the nodes, and compares them with those of a single central bucket.

use std::time::Duration;

use peerlimit::{Limiter, Quota};

/// Counts of requests and decisions.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Tally {
    pub(crate) offered: u64,
    pub(crate) admitted: u64,
    /// Requests that the central bucket admitted.
    pub(crate) central: u64,
    /// Requests that the node refused, but the central bucket admitted.
    pub(crate) refused_alone: u64,
    /// The worst overshoot. For example, 0.5 means that the nodes exceeded the quota by half a burst.
    pub(crate) above: f64,
}

impl Tally {
    /// Returns the ratio of the cluster's admissions to those of the central bucket.
    pub(crate) fn ratio(&self) -> f64 {
        self.admitted as f64 / self.central.max(1) as f64
    }

    pub(crate) fn add(&mut self, other: &Self) {
        self.offered += other.offered;
        self.admitted += other.admitted;
        self.central += other.central;
        self.refused_alone += other.refused_alone;
        self.above = self.above.max(other.above);
    }
}

/// Compares the nodes' decisions with those of a central bucket.
#[derive(Debug)]
pub(crate) struct Judge {
    central: Limiter,
    /// Permits per second.
    rate: f64,
    burst: f64,
    /// A leaky bucket that measures overshoot. Each admission adds 1, and it drains at the quota's rate. A value above
    /// the burst means that the nodes exceeded the quota.
    level: f64,
    level_at: Duration,
    /// The numbers of requests and admissions since the caller last reset this field.
    pub(crate) tally: Tally,
}

impl Judge {
    pub(crate) fn new(quota: Quota) -> Self {
        Self {
            central: Limiter::local(quota),
            rate: quota.count() as f64 / quota.period().as_secs_f64(),
            burst: quota.burst_size() as f64,
            level: 0.0,
            level_at: Duration::ZERO,
            tally: Tally::default(),
        }
    }

    /// Records a node's decision, and sends the same request to the central bucket for comparison.
    pub(crate) fn arrival(&mut self, now: Duration, key: &str, admitted: bool) {
        let central = self.central.allow(key);
        self.tally.offered += 1;
        self.tally.central += u64::from(central);
        self.tally.refused_alone += u64::from(central && !admitted);
        if admitted {
            self.tally.admitted += 1;
            let drained = now.saturating_sub(self.level_at).as_secs_f64() * self.rate;
            self.level = (self.level - drained).max(0.0) + 1.0;
            self.level_at = now;
            self.tally.above = self.tally.above.max((self.level - self.burst) / self.burst);
        }
    }
}
