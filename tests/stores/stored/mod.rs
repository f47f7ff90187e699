//! Tests of scopes that are stored in Redis.

mod addresses;
mod backlog;
mod clocks;
mod closing;
mod expiry;
mod failovers;
mod floods;
mod formats;
mod handles;
mod late_answers;
mod lifetimes;
mod losses;
mod masters;
mod metered;
mod migrations;
pub mod model;
mod moves;
mod neighbours;
pub mod network;
mod old_servers;
mod outages;
mod outvoted;
mod resharding;
mod settlements;
mod several;
mod sliding;
mod stalls;
mod timeouts;

use std::{
    pin::Pin,
    task::{Context, Waker},
    time::{Duration, Instant, UNIX_EPOCH},
};

use peerlimit::{Exact, Limiter, ManualClock, OnTimeout, Quota, RateLimiter, Scope, Window, stores::redis::Redis};
use peerlimit_testkit::servers::Server;

use crate::redis::support;

const HOUR: Duration = Duration::from_secs(3_600);

/// A quota of each kind. No permit returns during a test.
const QUOTAS: [&str; 4] = [MONTH, "10000 per fixed 30d", "10000 per 365d", "10000 per sliding 30d"];
const MONTH: &str = "10000 per calendar month";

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

/// Returns a handle that gets an error after 20 seconds without an answer.
fn strict(redis: &Redis, quota: &str) -> Exact {
    stored(redis, quota.parse().unwrap()).on_timeout(OnTimeout::Fail).timeout(Duration::from_secs(20)).unwrap()
}

/// Polls a call once, which hands its next attempt to an open connection.
#[track_caller]
fn send(call: &mut (impl Future + Unpin)) {
    assert!(is_waiting(call));
}

/// Polls a call once, and returns whether it has no answer yet.
fn is_waiting(call: &mut (impl Future + Unpin)) -> bool {
    Pin::new(call).poll(&mut Context::from_waker(Waker::noop())).is_pending()
}

/// Drops a request for 500 permits while the `servers` stall, and resumes them after the request's timeout. No task
/// refunds a dropped request, so only its expiry keeps it from counting.
async fn leave_in_a_stall(handle: &Exact, key: &str, servers: &[Server]) {
    const TIMEOUT: Duration = Duration::from_millis(100);
    // The node knows the clock of Redis only as exactly as its quickest answer.
    support::eventually("a quick answer", async || {
        let began = Instant::now();
        handle.usage(key).await.is_ok() && began.elapsed() < TIMEOUT / 2
    })
    .await;
    servers.iter().for_each(Server::stop);
    let mut request = handle.clone().timeout(TIMEOUT).unwrap().decide(key.as_bytes(), 500);
    send(&mut request);
    tokio::time::sleep(TIMEOUT * 2).await;
    drop(request);
    servers.iter().for_each(Server::resume);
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

/// Advances tokio's timers, but not the clock of Redis.
async fn skip(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
}
