//! A rate limit shared by all instances of a service, without a central server.
//!
//! Each instance holds a [`Limiter`], which is one *node* of a cluster. A node decides from its own memory, and sends
//! its admissions to its peers. It finds them through a [static list](StaticDiscoverer), through DNS, or through your
//! own [`Discoverer`].
//!
//! ```no_run
//! use peerlimit::{Limiter, Quota, Secrets, StaticDiscoverer};
//!
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! let limiter = Limiter::builder(Quota::per_second(100).burst(50))
//!     .bind("0.0.0.0:7946".parse()?)
//!     .discover(StaticDiscoverer::new(["10.0.0.2:7946", "peer-3.internal:7946"]))
//!     .secret(Secrets::from_file("/run/secrets/peerlimit")?)
//!     .start_on_thread()?;
//! limiter.ready().await; // with quotas of hours or days, call `wait_for_counts` instead
//!
//! let decision = limiter.check("user:123");
//! if !decision.allowed {
//!     println!("try again in {:?}", decision.retry_after);
//! }
//!
//! limiter.close().await; // on SIGTERM or SIGINT, after the last request
//! # Ok(())
//! # }
//! ```
//!
//! # Where to start
//!
//! | type | is |
//! |---|---|
//! | [`Quota`] | how much a key may use: a rate and a burst, or a number for each window, such as 15 minutes or a month |
//! | [`Builder`] | the settings of a node: peers, secrets, snapshots and memory |
//! | [`Limiter`] | a running node; [`Limiter::local`] limits one process, without a network |
//! | [`Scope`] | a named limit on that node, with its own quota and [keys] |
//! | [`Configured`] | the handle of a scope that may later become exact or move to Redis |
//! | [`Decision`] | whether a request is admitted, what remains, and how long to wait |
//! | [`Rules`] | a scope's plans, exemptions, blocks and lockout |
//!
//! The [`guide`] has one page for each task. Read [Which limit do I need?](guide::choosing) first, then
//! [Middleware](guide::middleware) for HTTP and gRPC, and [Deploying](guide::deploying).
//!
//! # Features
//!
//! Only `dns` is enabled by default. A [`StaticDiscoverer`] resolves host names without it.
//!
//! | feature | adds |
//! |---|---|
//! | `dns` | `DnsDiscoverer`: discovery by DNS, such as by a headless service in Kubernetes |
//! | `tower` | the module `http`: middleware for axum, hyper, tonic |
//! | `redis`, `memcached`, `failover` | the module `stores`: limits stored on a server, and failover |
//! | `redis-tls-no-provider`, `redis-tls` | Redis over TLS, with the ciphers of your service's rustls, or with ring |
//! | `redis-sentinel` | Redis behind Sentinel |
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

pub mod advanced;
mod compat;
mod discovery;
pub mod errors;
pub mod guide;
pub mod health;
#[cfg(feature = "tower")]
pub mod http;
pub mod keys;
mod limiter;
mod names;
mod node;
pub mod options;
mod rate_limiter;
mod reservation;
mod setting;
#[cfg(any(feature = "redis", feature = "memcached", feature = "failover"))]
pub mod stores;
mod time_zones;

// This module comes after `limiter`, so that rustdoc does not list `Limiter::apply` as the first method.
#[cfg(feature = "config")]
pub mod config;

pub use bucket::{Decision, Quota, Reason, Window};
#[cfg(feature = "dns")]
pub use discovery::DnsDiscoverer;
pub use discovery::{Discoverer, StaticDiscoverer};
pub use gossip::Secrets;
pub use limiter::{Builder, Configured, Exact, InFlight, Limiter, OnTimeout, Scope, Slot, Usage};
pub use rate_limiter::RateLimiter;
pub use reservation::Reservation;
pub use table::Rules;

// These paths are a part of the released API. They are hidden only to keep the front page short.
#[allow(deprecated)]
#[doc(hidden)]
pub use compat::rate_limiter::DynDeciding;
#[doc(hidden)]
pub use {
    advanced::{Acquiring, Answer, Ask, DynRateLimiter, Op, Policy, Refill, Settling},
    errors::{
        BanError, DiscoverError, DynError, InvalidSetting, OwnerTimeout, ParseQuotaError, QuotaError, RulesError,
        ScopeError, SecretError, SlotError, SnapshotError, StartError, TimeZoneError, WaitError,
    },
    health::{
        CountsStatus, Drops, Evictions, ExactStatus, Health, InFlightStats, InFlightStatus, Member, MemberState,
        Overload, PeerHealth, Problem, ProblemKind, RunId, ScopeStats, SnapshotHealth, Stats, TopKey,
    },
    options::{Clock, ManualClock, OnBadSnapshot, PartitionPolicy, Preset, Sealing, Summing, Wait},
};

/// Compiles the program in the README.
#[cfg(all(doctest, unix, feature = "tower"))]
#[doc = include_str!("../README.md")]
struct Readme;
