//! Detection of pauses: times during which the node does not run, because its process is stopped or its host is
//! suspended.

use std::time::Duration;

use crate::{bucket::Timestamp, table::Offset};

/// Detects that the process was paused, by watching for long gaps between calls to the engine.
///
/// A running engine gets an input at least once per sync interval. After a pause, the node reads the datagrams that the
/// operating system has buffered. Most of them are old: the buffer soon fills up, and later datagrams are lost.
///
/// Treating these datagrams as fresh would charge all their permits at once, and cause wrong refusals. They are
/// therefore backdated to the start of the pause, which never overcharges. The node then fetches the current bucket
/// state from its peers.
// Test: `datagrams_buffered_during_a_pause_count_as_old`.
#[derive(Debug)]
pub(crate) struct Pauses {
    /// The process counts as paused if the engine gets no input for longer than this.
    max_input_gap: Duration,
    last_input: Timestamp,
    began: Timestamp,
    /// When the last pause ended, if there was one.
    ended: Option<Timestamp>,
    /// The host's wall clock at the last input.
    wall_clock: Option<Offset>,
}

impl Pauses {
    /// The longest scheduling delay that does not count as a pause. Such delays are normal on a busy machine, and at
    /// worst make a bucket refill about a second late.
    const MAX_DELAY: Duration = Duration::from_secs(1);
    /// How long after a pause incoming datagrams are assumed to be stale. This is long enough to read a few hundred
    /// datagrams from the socket buffer, and short enough to affect few fresh ones.
    const DRAIN_TIME: Duration = Duration::from_millis(250);
    /// How long a node may need after a pause until all peers have taken it back.
    const REJOIN_TIME: Duration = Duration::from_secs(5);

    pub(crate) fn new(sync_interval: Duration, now: Timestamp) -> Self {
        let max_input_gap = sync_interval.saturating_add(Self::MAX_DELAY);
        Self { max_input_gap, last_input: now, began: now, ended: None, wall_clock: None }
    }

    /// Records a call to the engine. Returns whether the process was paused since the previous call.
    pub(crate) fn note_input(&mut self, now: Timestamp) -> bool {
        let paused = now.saturating_since(self.last_input) > self.max_input_gap;
        if paused {
            self.began = self.last_input;
            self.ended = Some(now);
        }
        self.last_input = self.last_input.max(now);
        paused
    }

    /// Records the host's wall clock at a call to the engine. Returns by how much it has jumped ahead since the previous
    /// call. The monotonic clock stops in a frozen virtual machine, so only such a jump reveals the freeze.
    // A frozen owner then gives up its keys, as after a pause.
    // Test: `frozen_owner_that_was_declared_down_admits_nothing_twice`.
    pub(crate) fn note_wall_clock(&mut self, clock: Offset) -> Duration {
        self.wall_clock.replace(clock).map_or(Duration::ZERO, |before| clock.max(before).distance(before))
    }

    /// Returns the assumed arrival time of a datagram that the node reads at `now`. Shortly after a pause, this is the
    /// time at which the pause began, because the datagram may have been buffered since then.
    pub(crate) fn arrival(&self, now: Timestamp) -> Timestamp {
        if now < self.drained_at() { self.began } else { now }
    }

    /// Returns by when the node has read the datagrams that were buffered during its last pause.
    pub(crate) fn drained_at(&self) -> Timestamp {
        self.ended.map_or(Timestamp::ZERO, |ended| ended.saturating_add(Self::DRAIN_TIME))
    }

    /// Returns when the last pause ended, if the node may still be rejoining its cluster.
    pub(crate) fn recent_end(&self, now: Timestamp) -> Option<Timestamp> {
        self.ended.filter(|ended| now.saturating_since(*ended) < Self::REJOIN_TIME)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Timestamp {
        Timestamp::from_nanos(millis * 1_000_000)
    }

    #[test]
    fn datagrams_buffered_during_a_pause_count_as_old() {
        let mut pauses = Pauses::new(Duration::from_millis(200), at(0));
        for turn in 1..=10 {
            assert!(!pauses.note_input(at(turn * 200)));
            assert_eq!(pauses.arrival(at(turn * 200)), at(turn * 200));
        }
        // This delay is normal on a busy machine, so it is not a pause.
        assert!(!pauses.note_input(at(3_200)));
        assert!(pauses.note_input(at(63_200)));
        assert_eq!(pauses.arrival(at(63_200)), at(3_200));
        assert!(!pauses.note_input(at(63_300)));
        assert_eq!(pauses.arrival(at(63_449)), at(3_200));
        assert_eq!(pauses.arrival(at(63_450)), at(63_450));
    }

    #[test]
    fn clock_going_backwards_is_not_a_pause() {
        let mut pauses = Pauses::new(Duration::from_millis(200), at(10_000));
        assert!(!pauses.note_input(at(5_000)));
        assert!(!pauses.note_input(at(10_100)));
        assert_eq!(pauses.arrival(at(10_100)), at(10_100));
    }
}
