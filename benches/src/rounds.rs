//! Benchmarks several functions ("contestants") against each other in interleaved rounds.

/// A function that takes one measurement and returns the result.
pub type Contestant<'a, T> = Box<dyn FnMut() -> T + 'a>;

/// The results of all rounds. Each contestant has one sample per round.
pub struct Measured<T> {
    /// The samples, indexed by contestant, then by round.
    samples: Vec<Vec<T>>,
}

/// Measures each contestant once per round. Every other round runs in reverse, to avoid ordering bias.
pub fn interleave<T>(rounds: usize, contestants: &mut [Contestant<'_, T>]) -> Measured<T> {
    let mut samples: Vec<Vec<T>> = contestants.iter().map(|_| Vec::with_capacity(rounds)).collect();
    let count = contestants.len();
    for round in 0..rounds {
        for turn in 0..count {
            let index = if round % 2 == 0 { turn } else { count - 1 - turn };
            samples[index].push(contestants[index]());
        }
    }
    Measured { samples }
}

impl<T> Measured<T> {
    /// Applies `value_of` to each sample of a contestant, and returns the median.
    pub fn median(&self, contestant: usize, value_of: impl Fn(&T) -> f64) -> f64 {
        median(self.samples[contestant].iter().map(value_of).collect())
    }

    /// Computes the ratio between two contestants (`one / other`) in each round, and returns the median.
    pub fn ratio(&self, one: usize, other: usize, value_of: impl Fn(&T) -> f64) -> f64 {
        let rounds = self.samples[one].iter().zip(&self.samples[other]);
        median(rounds.map(|(one, other)| value_of(one) / value_of(other)).collect())
    }
}

pub fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    match values.len() {
        0 => f64::NAN,
        count if count % 2 == 1 => values[count / 2],
        count => f64::midpoint(values[count / 2 - 1], values[count / 2]),
    }
}
