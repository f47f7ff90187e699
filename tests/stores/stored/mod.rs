//! Tests of scopes that are stored in Redis.

mod backlog;
mod floods;
mod formats;
mod handles;
mod losses;
pub mod model;
mod moves;
mod network;
mod outages;
mod sliding;
mod stalls;
mod timeouts;

use std::time::{Duration, UNIX_EPOCH};

use peerlimit::{Exact, Limiter, ManualClock, Quota, RateLimiter, Scope, Window, stores::redis::Redis};
use peerlimit_testkit::servers::Server;

use crate::redis::support;

const HOUR: Duration = Duration::from_secs(3_600);

fn monthly(count: u64) -> Quota {
    Quota::per_calendar(count, Window::Month)
}

/// Returns a clock that stands at 31 January 2027, 23:00 UTC.
fn clock() -> ManualClock {
    let clock = ManualClock::new();
    clock.set_date(UNIX_EPOCH + Duration::from_secs(1_801_436_400));
    clock
}

/// Returns the scope of a new limiter without gossip.
fn scope_with(clock: &ManualClock, quota: Quota) -> Scope {
    Limiter::local_with_clock(quota, clock.clone()).scope("tokens", quota)
}

fn stored(redis: &Redis, quota: Quota) -> Exact {
    scope_with(&clock(), quota).exact().stored_in(redis)
}

/// Returns a handle for calls during an outage.
fn impatient(handle: &Exact) -> Exact {
    handle.clone().timeout(Duration::from_millis(2)).unwrap()
}

/// Starts a Redis that keeps its data when it is killed.
fn start_durable() -> Server {
    support::start_with(&["--appendonly", "yes", "--appendfsync", "always"])
}

/// Kills Redis, and waits until the runtime's only connection has closed. Before that, a short timeout could end a call
/// that Redis may have received.
async fn kill_and_disconnect(server: &mut Server) {
    server.kill();
    support::eventually("the end of the connection's task", async || tasks() == 0).await;
}

async fn admitted(limiter: &impl RateLimiter, key: &str, tries: u64) -> u64 {
    let mut passed = 0;
    for _ in 0..tries {
        passed += u64::from(limiter.decide(key.as_bytes(), 1).await.unwrap().allowed);
    }
    passed
}

async fn used(handle: &Exact, key: &str) -> u64 {
    handle.usage(key).await.unwrap().used
}

/// Returns the number of tasks on the test's runtime.
fn tasks() -> usize {
    tokio::runtime::Handle::current().metrics().num_alive_tasks()
}
