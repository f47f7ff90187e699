//! Tests the HTTP middleware, with services in the same process and with real servers.
//!
//! An `InFlightLayer` changes what all rate limiting layers of the process allocate, so its tests are in `isolated`.

#![allow(unreachable_pub, reason = "a test binary exports nothing")]

mod addresses;
mod allocations;
mod answers;
mod by_response;
mod cors;
mod customers;
mod described_limit;
mod fields;
mod grpc;
mod keys;
mod lockouts;
mod max_retry_after;
mod metered;
mod migration;
mod reasons;
mod refund_recipes;
mod reserve;
mod rules;
mod servers;
mod several;
mod stores;
mod windows;
