//! In-process tests of the public API. In addition, [`layers`] checks the dependencies between the library's modules.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::disallowed_methods,
    reason = "tests may panic and use the real clock"
)]

mod allocations;
mod bans;
mod billing;
mod cluster;
mod compat;
mod controls;
#[path = "../../src/discovery/dns/test_server.rs"]
mod dns_server;
#[cfg(feature = "tower")]
mod http;
mod in_flight;
mod kinds;
mod layers;
mod limits;
mod lockouts;
#[path = "../support/log.rs"]
mod log;
#[path = "../support/ports.rs"]
mod ports;
mod rules;
#[path = "../support/scratch.rs"]
mod scratch;
mod snapshots;
mod time;
mod usage;
#[path = "../support/wait_async.rs"]
mod wait_async;
mod waiting;
mod windows;
