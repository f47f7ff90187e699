//! Tests of the examples, which run as processes.
//!
//! `cargo test --all-features -p peerlimit-examples` builds the examples and runs the tests.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::disallowed_methods,
    reason = "a panic fails the test, and real nodes run in real time"
)]

mod failover;
mod http;
mod node;
#[path = "../support/node_process.rs"]
mod node_process;
mod paid_plan;
mod playground;
#[path = "../support/ports.rs"]
mod ports;
#[path = "../stores/servers.rs"]
#[allow(unreachable_pub, reason = "shared with the tests of stores")]
mod servers;
#[path = "../support/wait.rs"]
mod wait;
