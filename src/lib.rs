//! A rate limit shared by all instances of a service, without a central server.
//!
//! Each instance holds a [`Limiter`], which is one *node* of a cluster. A node decides from its own memory, and sends
//! its admissions to its peers. It finds them through a [static list](StaticDiscoverer), through DNS, or through your
//! own [`Discoverer`].
//!
//! ```no_run
//! use peerlimit::{Limiter, Quota, StaticDiscoverer};
//!
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! let limiter = Limiter::builder(Quota::per_second(100).burst(50))
//!     .bind("0.0.0.0:7946".parse()?)
//!     .discover(StaticDiscoverer::new(["10.0.0.2:7946", "peer-3.internal:7946"]))
//!     .start()
//!     .await?;
//! limiter.wait_for_counts().await;
//!
//! let decision = limiter.check("user:123");
//! if !decision.allowed {
//!     println!("try again in {:?}", decision.retry_after);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # Overview
//!
//! The [`guide`] has one page for each task, and defines the [terms](guide::concepts). Start with
//! [Which limit do I need?](guide::choosing).
//!
//! - **Quotas.** A [`Quota`] is a rate and a burst. Each key has a *bucket* of up to `burst` *permits*. Requests
//!   consume permits, and the bucket refills at the quota's rate. An invalid `const` quota is a compile error.
//!   [`Quota::per_calendar`] counts in a day, a month or another [`Window`] instead, and resets at its end.
//! - **Keys** are arbitrary bytes. Buckets and messages hold only a 128-bit keyed hash, never the key itself.
//!   The module [`keys`] makes them from addresses, numbers and several parts.
//! - **Scopes.** [`Limiter::scope`] adds a second limit with its own keys and quota, on the same node and port.
//!   [`Scope::exact`] makes a limit exact even in a burst of traffic.
//! - **Decisions.** [`Limiter::allow`] returns yes or no. [`Limiter::check`] also returns how many permits are left and
//!   how long to wait. [`Limiter::check_n`] requests several permits. [`Limiter::peek`] consumes nothing.
//!   [`Limiter::check_keeping`] leaves permits for higher-priority requests. None of these methods blocks or awaits.
//! - **Corrections and waiting.** [`RateLimiter::reserve`] charges an estimated cost, which you settle later.
//!   [`Limiter::charge`] and [`Limiter::refund`] correct a cost directly. [`Limiter::check_all`] consumes permits only
//!   if all given limits allow the request. [`Limiter::until_ready`] waits in line for a permit.
//! - **In-flight limits.** [`Limiter::in_flight`] limits how many operations run at a time for each key.
//! - **Operation.** [`Scope::set_quota`] changes a quota; consumed permits stay consumed. [`Scope::set_shadow`] marks
//!   requests beyond a quota instead of refusing them. [`Scope::exempt`] and [`Scope::block`] override the quota for
//!   one key.
//! - **Plans and bans.** [`Scope::set_rules`] loads plans, quotas for single keys, exemptions and blocks. [`Scope::ban`]
//!   refuses a key on all nodes for a time, and a [lockout](Rules::lockout) does so at its first refusal.
//! - **Paid plans.** [`Scope::usage`] shows what a key has used. [`Scope::starting_on`] and [`Scope::with_limit`] give
//!   each customer a billing day and a number of their own, and [`Scope::with_quota`] a whole quota.
//! - **Generic code** takes a [`RateLimiter`], or a [`DynRateLimiter`] if limiters have different types.
//! - **Life cycle.** [`Limiter::ready`] resolves when the node has received the cluster's state, or has found no peers.
//!   It also resolves if peers do not answer in time, whereas [`Limiter::wait_for_counts`] goes on waiting.
//!   [`Limiter::close`] publishes the remaining updates and leaves the cluster. [`Builder::start_on_thread`] needs no
//!   async runtime.
//! - **Snapshots.** With [`Builder::snapshot_file`], counts and bans survive a stop of all nodes.
//! - **Observability.** [`Limiter::health`] lists the current problems, [`Limiter::stats`] returns counters,
//!   and [`Scope::top_keys`] lists the keys that request the most permits. Events are logged through `tracing`.
//! - **Encryption.** [`Builder::secret`] encrypts and authenticates all traffic between members. Without a secret, any
//!   process that reaches the port can join, and a client can craft a key that uses up another client's quota.
//!   [`Limiter::set_secrets`] replaces the [`Secrets`] of a running node.
//! - **Tests.** [`Limiter::local`] needs no network, and with a [`ManualClock`] tests need not sleep.
//!
//! # Features
//!
//! Only `dns` is enabled by default.
//!
//! | feature | adds |
//! |---|---|
//! | `dns` | `DnsDiscoverer`: discovery by DNS, such as by a headless service in Kubernetes |
//! | `tower` | the module `http`: middleware for axum, hyper, tonic |
//! | `redis`, `memcached`, `failover` | the module `stores`: limits stored on a server, and failover |
//! | `redis-tls`, `redis-sentinel` | Redis over TLS, and behind Sentinel |
//! | `time-zones` | `Quota::in_time_zone`: calendar windows in a named time zone |
//! | `metrics` | `Limiter::record_metrics`: metrics through the crate `metrics` |
//! | `config` | the module `config`: settings from TOML, YAML and environment variables |
//!
//! [Guarantees](guide::guarantees) lists the promises and their exceptions. In the repository, `DESIGN.md` explains how
//! the library works.

#![cfg_attr(docsrs, feature(doc_cfg))]

// These modules are public only for the simulator and the benchmarks of this repository. Their API is not stable.
#[doc(hidden)]
pub mod bucket;
#[doc(hidden)]
pub mod crdt;
#[doc(hidden)]
pub mod gossip;
#[doc(hidden)]
pub mod snapshot;
#[doc(hidden)]
pub mod table;

mod compat;
#[cfg(feature = "config")]
pub mod config;
mod discovery;
pub mod guide;
#[cfg(feature = "tower")]
pub mod http;
pub mod keys;
mod limiter;
mod names;
mod node;
mod rate_limiter;
mod reservation;
mod setting;
#[cfg(any(feature = "redis", feature = "memcached", feature = "failover"))]
pub mod stores;
mod time_zones;

pub use bucket::{Decision, ParseQuotaError, Quota, QuotaError, Reason, Window};
#[allow(deprecated)]
#[doc(hidden)]
pub use compat::rate_limiter::DynDeciding;
pub use crdt::RunId;
#[cfg(feature = "dns")]
pub use discovery::DnsDiscoverer;
pub use discovery::{DiscoverError, Discoverer, StaticDiscoverer};
pub use gossip::{
    CountsStatus, Drops, Evictions, ExactStatus, InFlightStatus, Member, MemberState, Overload, PartitionPolicy,
    PeerHealth, Preset, Problem, ProblemKind, Sealing, SecretError, Secrets, Stats, Summing,
};
pub use limiter::{
    Acquiring, Builder, Exact, Health, InFlight, InFlightStats, Limiter, OnTimeout, OwnerTimeout, Scope, ScopeError,
    Slot, SlotError, SnapshotHealth, StartError, Usage, Wait, WaitError,
};
pub use node::{Clock, ManualClock};
pub use rate_limiter::{Answer, Ask, DynError, DynRateLimiter, Op, Policy, RateLimiter, Refill};
pub use reservation::{Reservation, Settling};
pub use setting::InvalidSetting;
pub use snapshot::{OnBadSnapshot, SnapshotError};
pub use table::{BanError, Rules, RulesError, TopKey};
pub use time_zones::TimeZoneError;

/// Compiles the program in the README.
#[cfg(all(doctest, feature = "tower"))]
#[doc = include_str!("../README.md")]
struct Readme;
