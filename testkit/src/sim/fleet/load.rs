//! The requests of a fleet, and one central bucket for each key.

use std::time::Duration;

use peerlimit::bucket::{Gcra, Tat, Timestamp};
use rand::{RngExt, SeedableRng, rngs::Xoshiro256PlusPlus};

use super::{Abuse, Fleet};

/// The first keys are those of the abusers.
pub const ABUSERS: usize = 10;
/// The next keys use 80 % of the quota.
const BUSY: usize = 20;
/// The most requests a second of an ordinary key, and of a busy one.
const MAX_RATES: [f64; 2] = [50.0, 800.0];

#[derive(Clone, Copy, Debug)]
pub struct Request {
    /// The time since the start of the load.
    pub at: Duration,
    pub node: usize,
    pub key: usize,
}

pub struct Load {
    pub names: Vec<String>,
    /// For each key, the sum of the rates up to it.
    cumulative: Vec<f64>,
    rng: Xoshiro256PlusPlus,
    fleet: Fleet,
    /// The time of the next random request, in seconds.
    next_random: f64,
    /// The number of requests of abusers that visit the nodes in turn.
    turns: usize,
}

/// The decisions on the keys of one scope, compared with those of central buckets.
pub struct Ledger {
    /// The permits that the cluster has admitted, by key.
    pub admitted: Vec<u64>,
    /// The requests of honest keys that only the cluster has refused.
    pub wrongly_refused: u64,
    gcra: Gcra,
    tats: Vec<Tat>,
    central_for_abusers: u64,
}

impl Load {
    pub fn new(fleet: &Fleet, seed: u64) -> Self {
        let allowed = fleet.allowed_rate();
        let cap = (allowed / 2.0).min(MAX_RATES[0]);
        let rates = |scale: f64| (1..=fleet.keys).map(move |rank| (scale / rank as f64).min(cap));
        assert!(cap * fleet.keys as f64 > fleet.rate, "too few keys for {} requests a second", fleet.rate);
        let (mut low, mut high) = (0.0, cap * fleet.keys as f64);
        for _ in 0..32 {
            let middle = f64::midpoint(low, high);
            *(if rates(middle).sum::<f64>() < fleet.rate { &mut low } else { &mut high }) = middle;
        }
        let abuse = if let Abuse::Random(rate) = fleet.abuse { rate } else { 0.0 };
        let all = [abuse; ABUSERS].into_iter().chain([(0.8 * allowed).min(MAX_RATES[1]); BUSY]).chain(rates(low));
        let cumulative: Vec<f64> = all
            .scan(0.0, |sum, rate| {
                *sum += rate;
                Some(*sum)
            })
            .collect();
        Self {
            names: (0..cumulative.len()).map(|key| format!("user-{key}")).collect(),
            cumulative,
            rng: Xoshiro256PlusPlus::seed_from_u64(!seed),
            fleet: *fleet,
            next_random: 0.0,
            turns: 0,
        }
    }

    /// Returns when an abuser begins. They do so one after the other, in the first second of the measurement.
    pub fn start_of(abuser: usize) -> Duration {
        Fleet::WARM_UP + Duration::from_secs(1) * abuser as u32 / ABUSERS as u32
    }

    pub fn next_request(&mut self) -> Request {
        let (total, nodes) = (*self.cumulative.last().expect("a key"), self.fleet.nodes);
        loop {
            let at = Duration::from_secs_f64(self.next_random);
            if let Abuse::InTurn(rate) = self.fleet.abuse {
                let due = Fleet::WARM_UP + Duration::from_secs_f64(self.turns as f64 / rate / ABUSERS as f64);
                if due <= at {
                    let (round, key) = (self.turns / ABUSERS, self.turns % ABUSERS);
                    self.turns += 1;
                    return Request { at: due, node: (round + key) % nodes, key };
                }
            }
            self.next_random -= (1.0 - self.rng.random::<f64>()).ln() / total;
            let point = self.rng.random::<f64>() * total;
            let key = self.cumulative.partition_point(|sum| *sum <= point);
            if key >= ABUSERS || at >= Self::start_of(key) {
                return Request { at, node: self.rng.random_range(0..nodes), key };
            }
        }
    }
}

impl Ledger {
    pub fn new(gcra: Gcra, keys: usize) -> Self {
        Self { admitted: vec![0; keys], wrongly_refused: 0, gcra, tats: vec![Tat::FULL; keys], central_for_abusers: 0 }
    }

    pub fn record(&mut self, at: Duration, key: usize, allowed: bool) {
        let central = self.gcra.admit(self.tats[key], Timestamp::ZERO.saturating_add(at), 1);
        self.tats[key] = central.unwrap_or(self.tats[key]);
        self.admitted[key] += u64::from(allowed);
        self.central_for_abusers += u64::from(key < ABUSERS && central.is_some());
        self.wrongly_refused += u64::from(key >= ABUSERS && central.is_some() && !allowed);
    }

    /// Gives permits back to a key's central bucket.
    pub fn refund(&mut self, at: Duration, key: usize, permits: u64) {
        self.tats[key] = self.gcra.refund(self.tats[key], Timestamp::ZERO.saturating_add(at), permits).0;
    }

    /// Returns what the cluster has admitted for the abusers, divided by what central buckets have.
    pub fn ratio(&self) -> f64 {
        self.admitted[..ABUSERS].iter().sum::<u64>() as f64 / self.central_for_abusers as f64
    }
}
