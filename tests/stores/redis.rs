//! Tests of the two Redis limiters with real servers.

mod bucket;
mod cluster;
mod expiry;
mod failures;
mod formats;
mod load;
mod log;
mod replicas;
mod settings;
pub mod support;
