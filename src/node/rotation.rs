//! A fair choice among the driver's inputs. `select!` is fair too, but no test can repeat its random order.

use std::{
    future::poll_fn,
    task::{Context, Poll, ready},
};

use rand::{RngExt as _, SeedableRng as _, rngs::Xoshiro256PlusPlus};
use tokio::{sync::mpsc, task::coop::cooperative};

/// Polls sources in a circle, from a seeded random start.
#[derive(Debug)]
pub(super) struct Rotation(Xoshiro256PlusPlus);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source {
    Commands,
    Callers,
    Urgent,
    Datagrams,
    Connections,
    Streams,
    Discovery,
    Timer,
}

impl Source {
    const ALL: [Self; 8] = [
        Self::Commands,
        Self::Callers,
        Self::Urgent,
        Self::Datagrams,
        Self::Connections,
        Self::Streams,
        Self::Discovery,
        Self::Timer,
    ];
}

impl Rotation {
    pub(super) fn new(seed: u64) -> Self {
        Self(Xoshiro256PlusPlus::seed_from_u64(seed))
    }

    /// Waits for an input of any source. It takes nothing from the other sources.
    pub(super) async fn select<T>(&mut self, mut poll: impl FnMut(Source, &mut Context<'_>) -> Poll<T>) -> T {
        let mut sources = Source::ALL;
        sources.rotate_left(self.0.random_range(0..Source::ALL.len()));
        let first_ready = poll_fn(|context| {
            sources.iter().map(|source| poll(*source, context)).find(Poll::is_ready).unwrap_or(Poll::Pending)
        });
        // A source that ignores tokio's budget could otherwise keep the thread, and starve the other sources.
        cooperative(first_ready).await
    }
}

/// Polls a channel whose end is no input.
pub(super) fn poll_message<T>(channel: &mut mpsc::Receiver<T>, context: &mut Context<'_>) -> Poll<T> {
    ready!(channel.poll_recv(context)).map_or(Poll::Pending, Poll::Ready)
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn choices(seed: u64) -> Vec<Source> {
        let mut rotation = Rotation::new(seed);
        let mut chosen = Vec::new();
        for _ in 0..100 {
            chosen.push(rotation.select(|source, _| Poll::Ready(source)).await);
        }
        chosen
    }

    #[tokio::test]
    async fn busy_sources_take_turns_in_the_order_of_the_seed() {
        let chosen = choices(1).await;
        assert!(Source::ALL.iter().all(|source| chosen.contains(source)), "{chosen:?}");
        assert_eq!(chosen, choices(1).await);
        assert_ne!(chosen, choices(2).await);
    }
}
