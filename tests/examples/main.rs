//! Tests of the examples, which run as processes, and of the recipe for CORS.
//!
//! `.ci/slow-tests` builds the examples and runs the tests. They need `redis-server`, `chromium` and `chromedriver`.
//! Those in `stops` also need root, `ip`, `curl` and `python3`.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::disallowed_methods,
    reason = "a panic fails the test, and real nodes run in real time"
)]

mod cors;
mod failover;
mod http;
mod kubernetes;
mod paid_plan;
mod playground;
#[cfg(target_os = "linux")]
mod stops;
