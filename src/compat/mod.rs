//! Deprecated names of earlier releases, implemented with the current API.
//!
//! Other modules hold only what Rust requires there: re-exports, fields and enum variants. `docs/compatibility.md`
//! lists the replacement for each name.

#![allow(deprecated, reason = "this module defines the deprecated items")]

mod health;
#[cfg(feature = "metrics")]
mod metrics;
