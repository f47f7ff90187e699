//! Deprecated names of earlier releases, implemented with the current API.
//!
//! Other modules hold only what cannot stand here: re-exports, fields, trait methods, and the calls into this module.
//! The note of each name gives its replacement; `docs/older-releases.md` lists the names.

#![allow(deprecated, reason = "this module defines the deprecated items")]

#[cfg(feature = "config")]
pub(crate) mod config;
mod health;
#[cfg(feature = "tower")]
pub(crate) mod http;
#[cfg(feature = "failover")]
#[deprecated(note = "use `stores::failover`")]
#[doc(hidden)]
pub mod hybrid;
#[cfg(feature = "memcached")]
pub(crate) mod memcached;
#[cfg(feature = "metrics")]
mod metrics;
pub(crate) mod rate_limiter;
#[cfg(feature = "redis")]
pub(crate) mod redis;
mod settings;
