//! Tests of the stores with real servers, which the tests start and stop themselves.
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
