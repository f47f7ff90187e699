//! Computes percentiles of many durations.

use std::time::Duration;

/// A logarithmic histogram of durations. With 64 bins per power of two, percentiles are accurate to within 1.6 %.
pub struct Histogram {
    counts: Vec<u64>,
    total: u64,
    worst: u64,
}

impl Histogram {
    const BITS: u32 = 6;
    /// The number of bins, enough for durations below 2^39 ns (9 minutes). Longer ones go into the last bin.
    const PLACES: usize = (40 - Self::BITS as usize) << Self::BITS;

    pub fn new() -> Self {
        Self { counts: vec![0; Self::PLACES], total: 0, worst: 0 }
    }

    pub fn add(&mut self, took: Duration) {
        let nanos = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        self.counts[Self::place(nanos).min(Self::PLACES - 1)] += 1;
        self.total += 1;
        self.worst = self.worst.max(nanos);
    }

    /// Returns a percentile in nanoseconds. For example, a `share` of 0.5 returns the median.
    pub fn percentile(&self, share: f64) -> f64 {
        let rank = (self.total as f64 * share).ceil() as u64;
        let mut below = 0;
        for (place, count) in self.counts.iter().enumerate() {
            below += count;
            if below >= rank.max(1) {
                return Self::greatest(place).min(self.worst) as f64;
            }
        }
        self.worst as f64
    }

    fn place(nanos: u64) -> usize {
        // Keep only the seven most significant bits. Durations below 2^7 ns lose no precision.
        let shift = (u64::BITS - nanos.leading_zeros()).saturating_sub(Self::BITS + 1);
        ((shift as usize) << Self::BITS) + (nanos >> shift) as usize
    }

    /// Returns the inclusive upper bound of a bin, in nanoseconds.
    fn greatest(place: usize) -> u64 {
        let shift = (place >> Self::BITS).saturating_sub(1);
        let leading = (place - (shift << Self::BITS)) as u64;
        ((leading + 1) << shift) - 1
    }
}
