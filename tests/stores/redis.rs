//! Tests of the two Redis limiters with real servers.

mod bucket;
pub mod cluster;
mod connecting;
mod credentials;
mod expiry;
mod failures;
mod formats;
mod load;
mod log;
pub mod member;
pub mod proxy;
mod refunds;
mod replicas;
pub mod sentinel;
mod settings;
pub mod support;
pub mod tls;
