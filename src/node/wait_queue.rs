//! Queues of callers that wait for the same key.

use std::{collections::HashMap, sync::Arc};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::crdt::Digest;

/// Queues of callers, one for each key. Callers are served in order of arrival.
///
/// Without queues, the first caller to wake would take the permit, and another caller might wait forever. A key takes
/// memory only while callers wait for it.
#[derive(Debug, Default)]
pub(crate) struct WaitQueues {
    /// One semaphore per key, with a single permit. The caller at the head of the queue holds that permit.
    by_key: Mutex<HashMap<Digest, Arc<Semaphore>>>,
}

/// A caller's place in a queue. Dropping it leaves the queue, so that the next caller can move up.
#[derive(Debug)]
pub(crate) struct Turn<'q> {
    queues: &'q WaitQueues,
    digest: Digest,
    /// The semaphore's permit; `None` until the caller is at the head of the queue.
    permit: Option<OwnedSemaphorePermit>,
}

impl WaitQueues {
    /// Returns whether any caller is in the queue of a key.
    pub(crate) fn is_awaited(&self, digest: Digest) -> bool {
        self.by_key.lock().contains_key(&digest)
    }

    /// Returns the number of keys that have a queue.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.by_key.lock().len()
    }

    /// Waits until the caller is at the head of the queue. If the future is dropped, the caller leaves the queue and
    /// does not delay other callers.
    pub(crate) async fn take(&self, digest: Digest) -> Turn<'_> {
        let mut turn = Turn { queues: self, digest, permit: None };
        let new = || Arc::new(Semaphore::new(1));
        let queue = Arc::clone(self.by_key.lock().entry(digest).or_insert_with(new));
        // `acquire_owned` fails only if the semaphore is closed, and this semaphore never is.
        turn.permit = queue.acquire_owned().await.ok();
        turn
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.permit = None;
        let mut queues = self.queues.by_key.lock();
        // Remove the queue if it is empty. Every queued caller holds an `Arc`, so a count of 1 means only the map does.
        if queues.get(&self.digest).is_some_and(|queue| Arc::strong_count(queue) == 1) {
            queues.remove(&self.digest);
        }
    }
}

#[cfg(test)]
mod tests;
