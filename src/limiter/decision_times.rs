//! Samples the latency of decisions. Does nothing without the `metrics` feature.

use std::{cell::Cell, collections::VecDeque, time::Duration};

use parking_lot::Mutex;

use crate::{bucket::Timestamp, node::Clock};

const DECISIONS_PER_SAMPLE: u32 = 1024;

/// The measurements since the last report of the metrics.
#[derive(Debug)]
pub(super) struct Samples(Mutex<VecDeque<Duration>>);

impl Samples {
    /// Maximum number of measurements. If there is no room, a new measurement replaces the oldest one.
    const CAPACITY: usize = if cfg!(feature = "metrics") { 256 } else { 0 };

    /// Adds a measurement without blocking or allocating. If another thread holds the lock, the measurement is dropped.
    fn put(&self, taken: Duration) {
        let Some(mut waiting) = self.0.try_lock() else { return };
        if waiting.len() == Self::CAPACITY {
            waiting.pop_front();
        }
        waiting.push_back(taken);
    }

    #[cfg(feature = "metrics")]
    pub(super) fn drain(&self) -> impl Iterator<Item = Duration> {
        std::mem::replace(&mut *self.0.lock(), VecDeque::with_capacity(Self::CAPACITY)).into_iter()
    }
}

impl Default for Samples {
    fn default() -> Self {
        Self(Mutex::new(VecDeque::with_capacity(Self::CAPACITY)))
    }
}

/// Measures one decision, if it is part of the sample.
pub(super) struct Stopwatch(Option<Timestamp>);

impl Stopwatch {
    #[inline(always)]
    pub(super) fn start(clock: &Clock) -> Self {
        if !cfg!(feature = "metrics") {
            return Self(None);
        }
        thread_local! {
            static DECISIONS: Cell<u32> = const { Cell::new(0) };
        }
        let is_due = |decisions: &Cell<u32>| {
            decisions.set(decisions.get().wrapping_add(1));
            decisions.get().is_multiple_of(DECISIONS_PER_SAMPLE)
        };
        // Skip the measurement if the thread is exiting and its thread-local counter is already destroyed.
        let due = DECISIONS.try_with(is_due).unwrap_or(false);
        Self(due.then(|| clock.now()))
    }

    #[inline(always)]
    pub(super) fn stop(self, clock: &Clock, samples: &Samples) {
        if let Some(began) = self.0 {
            samples.put(clock.now().saturating_since(began));
        }
    }
}

#[cfg(all(test, feature = "metrics"))]
mod tests {
    use super::*;

    #[test]
    fn new_samples_replace_old_ones_if_there_is_no_room() {
        let samples = Samples::default();
        (0..300).for_each(|time| samples.put(Duration::from_nanos(time)));
        assert!(samples.drain().eq((44..300).map(Duration::from_nanos)));
        assert_eq!(samples.drain().count(), 0);
    }
}
