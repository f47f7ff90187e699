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

mod http;
mod node;
#[path = "../support/node_process.rs"]
mod node_process;
mod playground;
#[path = "../support/wait.rs"]
mod wait;
