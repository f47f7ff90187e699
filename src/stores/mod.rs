//! Limiters that keep their counts on a central server, and failover between two limiters.
//!
//! Use a store if other programs share the counts, if a crash of all instances must lose none of them, or if instances
//! cannot reach each other. All these limiters implement [`RateLimiter`](crate::RateLimiter), so the middleware works with each of them.
//!
//! | module and feature | limiter |
//! |---|---|
//! | `redis` | the counts of [a scope](crate::guide::stores), a sliding log or a token bucket, on a Redis server or cluster |
//! | `memcached` | a fixed window, on memcached servers |
//! | `failover` | any limiter, with a fallback that takes over during outages |

#[cfg(any(feature = "redis", feature = "memcached"))]
mod key;
#[cfg(any(feature = "redis", feature = "memcached"))]
mod outage;

/// The allowed range of a store's `timeout` setting.
#[cfg(any(feature = "redis", feature = "memcached"))]
const TIMEOUTS: std::ops::RangeInclusive<std::time::Duration> =
    std::time::Duration::from_millis(1)..=std::time::Duration::from_secs(60);

#[cfg(feature = "failover")]
pub mod failover;
#[cfg(feature = "memcached")]
pub mod memcached;
#[cfg(feature = "redis")]
pub mod redis;

#[cfg(feature = "failover")]
#[allow(deprecated)]
#[doc(hidden)]
pub use crate::compat::hybrid;
