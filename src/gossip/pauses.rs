//! Detection of pauses: times during which the node does not run, because its process is stopped or its host is
//! suspended.

use std::time::Duration;

use crate::bucket::Timestamp;

/// Detects pauses by the time between two inputs of the engine.
///
/// A running engine gets an input at least once per flush interval. After a pause, the node reads the datagrams that
/// the operating system has buffered. Most of them are old: the buffer soon fills up, and later datagrams are lost.
///
/// If the node treated these datagrams as recent, it would charge all their permits at once. It would then refuse
/// requests that a central bucket admits. So it treats them as if they had arrived when the pause began. This never
/// charges too many permits. The node gets the current levels from members that kept running.
#[derive(Debug)]
pub(super) struct Pauses {
    /// A longer time than this between two inputs counts as a pause.
    max_input_gap: Duration,
    last_input: Timestamp,
    /// When the last pause began.
    began: Timestamp,
    /// The time by which the node should have read all datagrams that were buffered during the last pause. A datagram
    /// that it reads after this time is treated as new.
    drained: Timestamp,
}

impl Pauses {
    /// How late an input may be before the delay counts as a pause. Shorter delays are normal on a busy machine, and do
    /// little harm: after a delayed update, a bucket is full again at most about a second late.
    const MAX_DELAY: Duration = Duration::from_secs(1);
    /// How long after a pause the node treats all datagrams as old. In this time, it can read a few hundred datagrams
    /// that were buffered during the pause. With a longer time, more new datagrams would count as old.
    const DRAIN_TIME: Duration = Duration::from_millis(250);

    pub(super) fn new(sync_interval: Duration, now: Timestamp) -> Self {
        let max_input_gap = sync_interval.saturating_add(Self::MAX_DELAY);
        Self { max_input_gap, last_input: now, began: now, drained: Timestamp::ZERO }
    }

    /// Records an input of the engine. Returns whether this input ends a pause.
    pub(super) fn note_input(&mut self, now: Timestamp) -> bool {
        let paused = now.saturating_since(self.last_input) > self.max_input_gap;
        if paused {
            self.began = self.last_input;
            self.drained = now.saturating_add(Self::DRAIN_TIME);
        }
        self.last_input = self.last_input.max(now);
        paused
    }

    /// Returns the assumed arrival time of a datagram that the node reads at `now`. Shortly after a pause, this is the
    /// time at which the pause began, because the datagram may have been buffered since then.
    pub(super) fn arrival(&self, now: Timestamp) -> Timestamp {
        if now < self.drained { self.began } else { now }
    }
}

#[cfg(test)]
mod tests;
