//! Tests of the two Redis limiters with real servers.

mod bucket;
pub mod cluster;
mod connecting;
mod expiry;
mod failures;
mod formats;
mod load;
mod log;
mod proxy;
mod refunds;
mod replicas;
mod sentinel;
mod settings;
pub mod support;
mod tls;
