//! Token buckets that fail closed, and refill within seconds or minutes. A node's copy of such a bucket depends on when
//! each update arrives, so a key must not move to a node whose copy is too full.
//!
//! The tests have more than the 64 keys whose levels each exchange sends anyway.

mod aimed;
mod judge;
mod scripted;
mod service;
