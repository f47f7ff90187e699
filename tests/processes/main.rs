//! Tests of clusters of real processes. Under load, a cluster must admit nearly as many requests as one central bucket.
//!
//! The tests start the example programs. `cargo test --all-features -p peerlimit-examples` builds these and runs the
//! tests.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::disallowed_methods,
    reason = "a panic fails the test, and real nodes run in real time"
)]

#[path = "../../src/discovery/dns/test_server.rs"]
mod dns_server;
mod exact;
mod in_flight;
mod loopback;
mod namespaces;
#[path = "../support/node_process.rs"]
mod node_process;
#[path = "../support/scratch.rs"]
mod scratch;
mod snapshots;
mod vouchers;
#[path = "../support/wait.rs"]
mod wait;
