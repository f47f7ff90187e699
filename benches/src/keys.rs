//! Keys, and the order in which requests use them.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rand::{RngExt, SeedableRng, rngs::Xoshiro256PlusPlus, seq::SliceRandom};

/// Returns `count` realistic keys, such as `user:42`.
pub fn names(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("user:{number}")).collect()
}

/// The number of keys with a subscription. A limiter caches the windows of far fewer starts.
pub const CUSTOMERS: usize = 20_000;

/// Returns when the subscription of one of the [`names`] began. The starts differ, and are spread over a year.
#[inline]
pub fn start_of(name: &str) -> SystemTime {
    let number = name.bytes().skip("user:".len()).fold(0, |number, digit| number * 10 + u64::from(digit - b'0'));
    UNIX_EPOCH + Duration::from_secs(1_700_000_000 + number * number * 7_919 % 31_000_003)
}

/// Formats a number of keys in a short form, such as `100k`.
pub fn short(count: usize) -> String {
    match count {
        1_000_000.. => format!("{}M", count / 1_000_000),
        1_000.. => format!("{}k", count / 1_000),
        _ => count.to_string(),
    }
}

/// The distribution of requests over the keys.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Spread {
    Uniform,
    /// Zipf's law with exponent 1: the frequency of the n-th most popular key is proportional to 1/n.
    Zipf,
}

impl Spread {
    pub fn name(self) -> &'static str {
        match self {
            Self::Uniform => "uniform",
            Self::Zipf => "zipf",
        }
    }
}

/// An endless sequence of keys for requests.
///
/// The keys are stored as copies, in request order. Looking them up by index would add cache misses that a real service
/// does not have, because its keys arrive with the requests.
pub struct Accesses {
    keys: Vec<String>,
}

impl Accesses {
    /// The largest chunk that callers may read, and therefore the minimum length of the sequence.
    const MAX_CHUNK: usize = 1 << 12;
    const SEED: u64 = 7;

    pub fn new(names: &[String], spread: Spread) -> Self {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(Self::SEED);
        // Draw enough samples to hit most keys. A short sequence would touch so few buckets that they would all stay in
        // the CPU cache.
        let count = (2 * names.len()).next_power_of_two().max(Self::MAX_CHUNK);
        let keys = match spread {
            Spread::Uniform => (0..count).map(|_| names[rng.random_range(0..names.len())].clone()).collect(),
            Spread::Zipf => {
                // Shuffle, so that a key's popularity is unrelated to its insertion order.
                let mut by_rank: Vec<&String> = names.iter().collect();
                by_rank.shuffle(&mut rng);
                let cumulated = cumulated_zipf(names.len());
                let total = cumulated.last().copied().unwrap_or_default();
                let mut draw = || {
                    let drawn = rng.random_range(0.0..total);
                    cumulated.partition_point(|below| *below <= drawn)
                };
                (0..count).map(|_| by_rank[draw().min(names.len() - 1)].clone()).collect()
            }
        };
        Self { keys }
    }

    /// Returns an endless iterator over chunks of `length` keys, beginning with chunk `start`. `length` must be a power
    /// of two, and at most 4,096.
    pub fn chunks_from(&self, start: usize, length: usize) -> impl Iterator<Item = &[String]> {
        let chunks = self.keys.len() / length;
        (start..).map(move |chunk| &self.keys[chunk % chunks * length..][..length])
    }
}

fn cumulated_zipf(count: usize) -> Vec<f64> {
    let mut sum = 0.0;
    (1..=count)
        .map(|rank| {
            sum += 1.0 / rank as f64;
            sum
        })
        .collect()
}
