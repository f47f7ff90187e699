//! The test oracle: a single central bucket to compare the cluster with. Also measures overshoot of the quota.

use std::{collections::VecDeque, time::Duration};

use peerlimit::{
    Quota,
    bucket::{Gcra, Tat, Timestamp},
};

/// A single central bucket. It gets the same requests as the cluster, at the same times.
pub struct Oracle {
    gcra: Gcra,
    quota: Quota,
    tat: Tat,
    /// The cluster's admissions, counted in a leaky bucket: each admission adds 1, and the level drains at the quota's
    /// rate. Any level above the burst is overshoot.
    level: f64,
    level_at: Duration,
    /// Longest time until all nodes know of an admission; see `Scenario::update_delay`.
    update_delay: Duration,
    /// Times of the cluster's admissions within the last `update_delay`.
    recent: VecDeque<Duration>,
    pub tally: Tally,
}

/// Counts of the requests for one key.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tally {
    pub offered: u64,
    pub admitted: u64,
    /// Requests that the central bucket admitted.
    pub central: u64,
    /// Requests that the cluster refused, but the central bucket admitted.
    pub refused_wrongly: u64,
    pub central_refused: u64,
    /// The cluster's worst overshoot of the quota, as a multiple of the burst. Overshoot is the number of permits
    /// admitted beyond `burst + rate * t` in a period of length `t`.
    pub excess: f64,
    /// Peak number of permits that the cluster admitted within one `update_delay`.
    pub within_update_delay: u64,
}

impl Tally {
    /// Returns the permits admitted by the cluster, divided by those admitted by the central bucket.
    pub fn ratio(&self) -> f64 {
        self.admitted as f64 / self.central.max(1) as f64
    }

    pub fn refused(&self) -> u64 {
        self.offered - self.admitted
    }

    pub fn add(&mut self, other: &Tally) {
        self.offered += other.offered;
        self.admitted += other.admitted;
        self.central += other.central;
        self.refused_wrongly += other.refused_wrongly;
        self.central_refused += other.central_refused;
        self.excess = self.excess.max(other.excess);
        self.within_update_delay = self.within_update_delay.max(other.within_update_delay);
    }
}

impl Oracle {
    pub fn new(quota: Quota, update_delay: Duration) -> Self {
        Self {
            gcra: Gcra::new(&quota),
            quota,
            tat: Tat::FULL,
            level: 0.0,
            level_at: Duration::ZERO,
            update_delay,
            recent: VecDeque::new(),
            tally: Tally::default(),
        }
    }

    /// Records a request at `now` and the cluster's decision. Returns the decision of the central bucket.
    pub fn arrival(&mut self, now: Duration, allowed: bool) -> bool {
        let at = Timestamp::from_nanos(now.as_nanos() as u64);
        let admitted = self.gcra.admit(self.tat, at, 1);
        self.tally.offered += 1;
        match admitted {
            Some(tat) => {
                self.tat = tat;
                self.tally.central += 1;
                self.tally.refused_wrongly += u64::from(!allowed);
            }
            None => self.tally.central_refused += 1,
        }
        if allowed {
            self.tally.admitted += 1;
            self.recent.push_back(now);
            while self.recent.front().is_some_and(|first| *first + self.update_delay < now) {
                self.recent.pop_front();
            }
            self.tally.within_update_delay = self.tally.within_update_delay.max(self.recent.len() as u64);
            let rate = self.quota.count() as f64 / self.quota.period().as_secs_f64();
            let drained = (now - self.level_at).as_secs_f64() * rate;
            self.level = (self.level - drained).max(0.0) + 1.0;
            self.level_at = now;
            let burst = self.quota.burst_size() as f64;
            self.tally.excess = self.tally.excess.max((self.level - burst) / burst);
        }
        admitted.is_some()
    }
}
