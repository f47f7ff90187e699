//! Tests of the stores with real servers, which the tests start and stop themselves.
//!
//! A test that starts a server needs `#[cfg_attr(no_redis, ignore = "needs redis-server")]`, or the same with
//! `no_memcached`. See `tests/build.rs`.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::disallowed_methods,
    unreachable_pub,
    reason = "tests"
)]

mod conformance;
mod failover;
#[cfg(feature = "tower")]
mod headers;
mod memcached;
#[path = "../support/ports.rs"]
mod ports;
mod punctual;
mod redis;
mod servers;
