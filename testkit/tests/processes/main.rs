//! Tests of clusters of real processes. Under load, a cluster must admit nearly as many requests as one central bucket.
//!
//! The tests start the program `node` and the example `kubernetes`. Some need root on Linux. `.ci/slow-tests` runs them.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::disallowed_methods,
    reason = "a panic fails the test, and real nodes run in real time"
)]

mod exact;
mod in_flight;
mod loopback;
mod namespaces;
mod node;
mod node_process;
mod quiet;
mod snapshots;
mod vouchers;
