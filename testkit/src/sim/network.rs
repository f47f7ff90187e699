//! The virtual network: delay, loss and duplication of messages, and partitions.

use std::time::Duration;

use rand::{Rng, RngExt};

/// Properties of all links. Delays are for one direction.
#[derive(Clone, Copy, Debug)]
pub struct Link {
    /// Mean delay of a datagram or a stream frame.
    pub delay: Duration,
    /// Random variation of the delay: 0.5 means ± 50 %. Jitter can reorder datagrams.
    pub jitter: f64,
    /// Fraction of datagrams that are lost.
    pub loss: f64,
    /// Fraction of datagrams that arrive twice.
    pub duplicate: f64,
}

impl Link {
    pub const LAN: Self = Self { delay: Duration::from_millis(1), jitter: 0.5, loss: 0.0, duplicate: 0.0 };

    pub const fn with_loss(self, loss: f64) -> Self {
        Self { loss, ..self }
    }

    pub const fn with_delay(self, delay: Duration) -> Self {
        Self { delay, ..self }
    }

    pub const fn with_duplicates(self, duplicate: f64) -> Self {
        Self { duplicate, ..self }
    }

    pub fn draw_delay(&self, rng: &mut impl Rng) -> Duration {
        self.delay.mul_f64(rng.random_range(1.0 - self.jitter..=1.0 + self.jitter))
    }
}

/// A temporary network partition between two groups of nodes, `a` and `b`. If `one_way` is set, only messages from
/// group `a` to group `b` are dropped.
#[derive(Clone, Debug)]
pub struct Cut {
    pub from: Duration,
    pub until: Duration,
    pub a: Vec<usize>,
    pub b: Vec<usize>,
    pub one_way: bool,
}

impl Cut {
    /// Returns a partition in both directions. `from` and `until` are in seconds.
    pub fn between(
        from: u64,
        until: u64,
        a: impl IntoIterator<Item = usize>,
        b: impl IntoIterator<Item = usize>,
    ) -> Self {
        Self {
            from: Duration::from_secs(from),
            until: Duration::from_secs(until),
            a: a.into_iter().collect(),
            b: b.into_iter().collect(),
            one_way: false,
        }
    }

    /// Returns whether this partition drops a message with the given time, sender and receiver.
    pub fn blocks(&self, at: Duration, from: usize, to: usize) -> bool {
        let in_time = (self.from..self.until).contains(&at);
        let forward = self.a.contains(&from) && self.b.contains(&to);
        let backward = self.a.contains(&to) && self.b.contains(&from);
        in_time && (forward || (backward && !self.one_way))
    }
}
