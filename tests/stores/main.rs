//! Tests of the stores with real servers, which the tests start and stop themselves.
//! They need `redis-server`, `memcached`, `nutcracker` and `openssl`, so only `.ci/slow-tests` and
//! `cargo test --test stores` run them.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::disallowed_methods,
    unreachable_pub,
    reason = "tests"
)]

mod admission_by_peek;
mod conformance;
mod default_timeouts;
mod failover;
mod headers;
mod honest_clients;
#[cfg(target_os = "linux")]
mod keep_alive;
mod ledger;
mod memcached;
mod punctual;
mod redis;
mod stored;
mod unawaited;
mod ways;
