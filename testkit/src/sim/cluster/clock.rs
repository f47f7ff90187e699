//! Simulated node clocks, which can drift, jump and stop.

use std::time::Duration;

use peerlimit::{bucket::Timestamp, table::WallOffset};
use rand::{RngExt, rngs::Xoshiro256PlusPlus};

use super::{Cluster, Node, SimEvent};

/// The deviation of a node's clock from true time.
#[derive(Clone, Copy, Debug)]
pub(super) struct Clock {
    offset: Duration,
    /// Seconds that the clock gains per second of true time.
    drift: f64,
    /// When the clock was stopped. `None` while it runs.
    stopped: Option<Duration>,
    /// The wall clock, as what it showed and when.
    date: (Duration, Timestamp),
}

impl Clock {
    /// Returns a clock with a random offset and drift.
    pub(super) fn random(rng: &mut Xoshiro256PlusPlus) -> Self {
        let offset = Duration::from_secs_f64(rng.random_range(0.0..1e6));
        Self { offset, drift: rng.random_range(-50e-6..50e-6), stopped: None, date: Default::default() }
    }

    pub(super) fn local(&self, now: Duration) -> Timestamp {
        let now = self.stopped.unwrap_or(now);
        Timestamp::from_nanos((self.offset + now.mul_f64(1.0 + self.drift)).as_nanos() as u64)
    }

    /// Sets the wall clock of a process.
    pub(super) fn set_wall(&self, wall: &WallOffset) {
        wall.set(self.date.0, self.date.1);
    }

    pub(super) fn true_time(&self, local: Timestamp) -> Duration {
        let local = Duration::from_nanos(local.as_nanos()).saturating_sub(self.offset);
        local.div_f64(1.0 + self.drift)
    }
}

impl Cluster {
    /// Returns the time on the monotonic clock of node `index`.
    pub fn local(&self, index: usize) -> Timestamp {
        self.clocks[index].local(self.now)
    }

    /// Sets the wall clock of node `index`, which need not be running, to a time since 1970.
    pub fn set_date(&mut self, index: usize, date: Duration) {
        self.clocks[index].date = (date, self.local(index));
        if let Some(node) = &self.nodes[index].node {
            self.clocks[index].set_wall(&node.wall);
        }
    }

    /// Makes the clock of node `index` jump forward.
    pub fn clock_jumps(&mut self, index: usize, by: Duration) {
        self.clocks[index].offset += by;
        self.reschedule_wake(index);
    }

    /// Stops the clock of node `index`. A real node pauses its clock in this way if the operating system's clock jumps
    /// back; see `node::clock`.
    pub fn clock_stops(&mut self, index: usize) {
        self.clocks[index].stopped = Some(self.now);
    }

    /// Restarts the clock of node `index` from where it stopped.
    pub fn clock_resumes(&mut self, index: usize) {
        if let Some(since) = self.clocks[index].stopped.take() {
            let clock = &mut self.clocks[index];
            clock.offset = clock.offset.saturating_sub(self.now - since);
            self.reschedule_wake(index);
        }
    }

    /// Schedules the next timer of node `index`.
    pub(super) fn schedule_wake(&mut self, index: usize, node: &mut Node) {
        let before = std::mem::replace(&mut node.wake, node.engine.poll_timeout());
        if node.wake == before || node.wake == Timestamp::MAX {
            return;
        }
        // The conversion to true time may round down. Add a margin, so that the engine is not called before its timer
        // is due.
        let at = self.clocks[index].true_time(node.wake).max(self.now) + Duration::from_nanos(200);
        // Skip duplicate wake-ups. The engine often repeats a deadline, and duplicates would slow down the queue.
        node.queued_wakes.retain(|queued| *queued > self.now);
        if !node.queued_wakes.contains(&at) {
            node.queued_wakes.push(at);
            self.schedule(at, SimEvent::Wake { node: index, generation: self.nodes[index].generation });
        }
    }

    /// Schedules the next timer of node `index` again, because the node's clock has changed.
    fn reschedule_wake(&mut self, index: usize) {
        if let Some(node) = &mut self.nodes[index].node {
            node.wake = Timestamp::MAX;
            self.drain(index);
        }
    }
}
