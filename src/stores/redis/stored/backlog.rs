//! Bounds the tasks that complete failed calls, and logs the calls that they give up.

use std::{
    collections::{BTreeMap, HashMap, hash_map},
    mem,
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{sync::Semaphore, time::sleep};
use xxhash_rust::xxh3::xxh3_64;

use crate::{node::spawn_detached, rate_limiter::Op};

use super::failed::Outcome;

/// The most tasks for one connection.
const MAX_TASKS: usize = 10_000;
/// The most tasks that send at a time. More would crowd out the requests when Redis returns.
const MAX_SENDERS: usize = 64;
/// One warning for each scope sums up the calls of this period, so that an outage cannot flood the log.
const WARNING_PERIOD: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(in crate::stores::redis) struct Backlog {
    room: Arc<Semaphore>,
    pub(super) senders: Semaphore,
    /// By scope, since the last warning.
    given_up: Mutex<BTreeMap<&'static str, GivenUp>>,
    /// The permits that the entries may yet refund, by a hash of the key's name.
    refunds: Mutex<HashMap<u64, u128>>,
    last_warning: Mutex<Weak<LastWarning>>,
}

#[derive(Debug, Default)]
struct GivenUp {
    calls: u64,
    unrefunded_permits: u64,
    uncharged_permits: u64,
}

/// A charge or a refund that Redis should get. Dropping it records the outcome, also if its runtime ends.
pub(super) struct Entry {
    backlog: Arc<Backlog>,
    last_warning: Arc<LastWarning>,
    scope: &'static str,
    /// A hash of the key's name.
    key: u64,
    op: Op,
    permits: u64,
    outcome: Outcome,
}

/// Logs the calls that were given up so far, when it is dropped. All entries and the timer of the next warning share
/// one value, so a runtime that ends causes a single warning.
#[derive(Debug)]
struct LastWarning(Arc<Backlog>);

impl Default for Backlog {
    fn default() -> Self {
        Self {
            room: Arc::new(Semaphore::new(MAX_TASKS)),
            senders: Semaphore::new(MAX_SENDERS),
            given_up: Mutex::default(),
            refunds: Mutex::default(),
            last_warning: Mutex::default(),
        }
    }
}

impl Backlog {
    pub(super) fn entry(self: &Arc<Self>, scope: &'static str, name: &str, op: Op, permits: u64) -> Entry {
        let key = xxh3_64(name.as_bytes());
        if op == Op::Refund {
            *self.refunds.lock().entry(key).or_default() += u128::from(permits);
        }
        let mut shared = self.last_warning.lock();
        let last_warning = shared.upgrade().unwrap_or_else(|| Arc::new(LastWarning(Arc::clone(self))));
        *shared = Arc::downgrade(&last_warning);
        Entry { backlog: Arc::clone(self), last_warning, scope, key, op, permits, outcome: Outcome::GivenUp }
    }

    /// Returns the permits that the tasks may yet refund to a key.
    pub(super) fn pending_refunds(&self, name: impl FnOnce() -> String) -> u64 {
        if self.room.available_permits() == MAX_TASKS {
            return 0;
        }
        let key = xxh3_64(name().as_bytes());
        self.refunds.lock().get(&key).map_or(0, |permits| u64::try_from(*permits).unwrap_or(u64::MAX))
    }

    fn end_refund(&self, key: u64, permits: u64) {
        if let hash_map::Entry::Occupied(mut pending) = self.refunds.lock().entry(key) {
            *pending.get_mut() -= u128::from(permits);
            if *pending.get() == 0 {
                pending.remove();
            }
        }
    }

    fn warn(&self) {
        let given_up = mem::take(&mut *self.given_up.lock());
        for (scope, GivenUp { calls, unrefunded_permits, uncharged_permits }) in given_up {
            tracing::warn!(
                scope,
                calls,
                unrefunded_permits,
                uncharged_permits,
                "gave up on calls to Redis; its counts may be wrong by up to these permits"
            );
        }
    }
}

impl Entry {
    /// Runs `work` in a task, or gives it up if the backlog is full.
    pub(super) fn run(mut self, work: impl Future<Output = Outcome> + Send + 'static) {
        let Ok(room) = Arc::clone(&self.backlog.room).try_acquire_owned() else { return };
        spawn_detached(async move {
            self.outcome = work.await;
            drop((self, room));
        });
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        if self.op == Op::Refund {
            self.backlog.end_refund(self.key, self.permits);
        }
        if matches!(self.outcome, Outcome::Completed) {
            return;
        }
        let mut given_up = self.backlog.given_up.lock();
        let is_first = given_up.is_empty();
        let sum = given_up.entry(self.scope).or_default();
        sum.calls += 1;
        let permits = if self.op == Op::Refund { &mut sum.unrefunded_permits } else { &mut sum.uncharged_permits };
        *permits = permits.saturating_add(self.permits);
        drop(given_up);
        if is_first {
            let last_warning = Arc::clone(&self.last_warning);
            spawn_detached(async move {
                sleep(WARNING_PERIOD).await;
                last_warning.0.warn();
            });
        }
    }
}

impl Drop for LastWarning {
    fn drop(&mut self) {
        self.0.warn();
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    #[tokio::test]
    async fn refund_is_pending_until_its_entry_ends() {
        let backlog = Arc::new(Backlog::default());
        backlog.entry("tokens", "ann", Op::Charge, 100).run(pending());
        let entries = [3, 4].map(|permits| backlog.entry("tokens", "ann", Op::Refund, permits));
        assert_eq!(backlog.pending_refunds(|| "bob".into()), 0);
        for (entry, before) in entries.into_iter().zip([7, 4]) {
            assert_eq!(backlog.pending_refunds(|| "ann".into()), before);
            drop(entry);
        }
        assert!(backlog.refunds.lock().is_empty());
    }
}
