//! Tests of the public API with limiters that run in this process: extreme numbers and times, waiting, controls,
//! allocations, clusters and the middleware. [`layers`] checks the structure of the source code.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::disallowed_methods,
    reason = "a panic fails the test, and some nodes run in real time"
)]

mod allocations;
mod cluster;
mod controls;
#[path = "../support/dns_server.rs"]
mod dns_server;
#[cfg(feature = "tower")]
mod http;
mod layers;
mod limits;
#[path = "../support/log.rs"]
mod log;
#[path = "../support/ports.rs"]
mod ports;
mod time;
#[path = "../support/wait_async.rs"]
mod wait_async;
mod waiting;
