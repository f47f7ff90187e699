//! How the Redis and memcached limiters react to a failing server: log messages, and pauses before they reconnect.

use std::{fmt::Display, time::Duration};

use parking_lot::Mutex;

use crate::{
    bucket::Timestamp,
    node::{Clock, unguessable_u64},
};

/// Returns how long connecting may take if requests have this `timeout`. A server that needs longer to connect is also
/// too slow to answer requests in time.
pub(super) fn connect_timeout(timeout: Duration) -> Duration {
    (timeout * 4).min(Duration::from_secs(1))
}

/// Returns the pause before the next attempt to connect, after `failures` earlier failures.
pub(super) fn reconnect_pause(failures: u32) -> Duration {
    pause(failures, unguessable_u64())
}

/// Returns a pause that starts at 10 ms and doubles with each failure, up to 500 ms. A server that has recovered is
/// therefore used again soon. The pause is shortened by up to a half, depending on `random`, so that clients do not all
/// reconnect at the same time.
fn pause(failures: u32, random: u64) -> Duration {
    let full = Duration::from_millis(10 << failures.min(16)).min(Duration::from_millis(500));
    full.mul_f64(0.5 + random as f64 / u64::MAX as f64 / 2.0)
}

/// Logs when requests to a store begin to fail, and when they succeed again. Failures in between are not logged, so an
/// outage cannot flood the log.
#[derive(Debug)]
pub(super) struct OutageLog {
    /// The kind of store, such as `redis`.
    store: &'static str,
    clock: Clock,
    outage: Mutex<Option<Outage>>,
}

/// A period in which requests fail. It ends with the first success that comes at least [`OutageLog::QUIET_PERIOD`]
/// after the last failure.
#[derive(Debug)]
struct Outage {
    failures: u64,
    last_failure: Timestamp,
}

impl OutageLog {
    /// Minimum time between the last failure and the end of an outage. If only some requests to a store fail, the
    /// successes in between do not end the outage, so they cause no log messages.
    const QUIET_PERIOD: Duration = Duration::from_secs(10);

    pub(super) fn new(store: &'static str, clock: Clock) -> Self {
        Self { store, clock, outage: Mutex::default() }
    }

    /// Records the result of a request. Logs a message if an outage begins or ends with this result.
    pub(super) fn note<T>(&self, result: &Result<T, impl Display>) {
        let (store, now) = (self.store, self.clock.now());
        match result {
            Ok(_) => {
                if let Some(failures) = self.succeeded(now) {
                    tracing::info!(store, failures, "store works again");
                }
            }
            Err(error) => {
                if self.failed(now) {
                    tracing::warn!(store, %error, "requests to the store fail; further failures are not logged");
                }
            }
        }
    }

    /// Records a failure. Returns whether this failure begins an outage.
    fn failed(&self, now: Timestamp) -> bool {
        let mut outage = self.outage.lock();
        let begins = outage.is_none();
        let outage = outage.get_or_insert(Outage { failures: 0, last_failure: now });
        outage.failures += 1;
        outage.last_failure = now;
        begins
    }

    /// Records a success. If an outage ends with this success, returns the number of failures during the outage.
    fn succeeded(&self, now: Timestamp) -> Option<u64> {
        let is_over = |outage: &mut Outage| now.saturating_since(outage.last_failure) >= Self::QUIET_PERIOD;
        self.outage.lock().take_if(is_over).map(|outage| outage.failures)
    }
}

#[cfg(test)]
mod tests;
