//! The tests in virtual time that need an optimised library. `cargo sim` runs them.
//!
//! | folder | runs |
//! |---|---|
//! | [`nodes`] | whole limiters, through the public API |
//! | [`engines`] | a few state machines of the gossip, step by step |
//! | [`simulator`] | many such state machines, under generated load and faults |
//!
//! `peerlimit_testkit::sim` explains how to repeat a failure.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a panic fails the test")]
#![allow(unreachable_pub, reason = "modules of a test are private by nature")]

mod engines;
mod nodes;
mod simulator;
