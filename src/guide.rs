//! The guide: one page for each task.
//!
//! | page | |
//! |---|---|
//! | [`concepts`] | The terms that the guide and the API use. |
//! | `middleware` | Keys, several limits, costs, headers, refusals. With the feature `tower`. |
//! | [`exact`] | Limits that are exact even in a burst of traffic. |
//! | [`in_flight`] | Limits on the operations that run at a time. |
//! | `reservations` | Costs that are not known until the response ends. With the feature `tower`. |
//! | `priorities` | Keeping permits for interactive requests. With the feature `tower`. |
//! | `soft_limits` | Warnings instead of refusals. With the feature `tower`. |
//! | [`windows`] | Quotas for a calendar day or month, start days, time zones, wrong clocks. |
//! | [`rules`] | Plans, quotas for single customers, bans and lockouts. |
//! | [`paid_plan`] | Plans, billing days, teams, usage and prepaid credits in one service. |
//! | [`operations`] | Changing quotas, blocking keys, waiting for permits, costs that are known only after a request. |
//! | [`snapshots`] | Counts that survive a stop of all nodes. |
//! | `configuration` | Which settings matter; files and environment variables. With the feature `config`. |
//! | [`platforms`] | Where nodes can gossip, and where they cannot. |
//! | `kubernetes` | A headless service, probes, rolling deploys. With the feature `dns`. |
//! | `metrics` | What to watch, and why `/metrics` may be empty. With the feature `metrics`. |
//! | [`encryption`] | Secrets, and how to change them. |
//! | `stores` | Redis, memcached and failover. With all three features of the same names. |
//! | [`testing`] | A clock that moves only when a test advances it. |
//! | `migration` | Moving from governor and tower_governor. With the feature `tower`. |

#[doc = include_str!("guide/concepts.md")]
pub mod concepts {}

#[cfg(feature = "tower")]
#[doc = include_str!("guide/middleware.md")]
pub mod middleware {}

#[doc = include_str!("guide/windows.md")]
pub mod windows {}

#[doc = include_str!("guide/rules.md")]
pub mod rules {}

#[doc = include_str!("guide/paid_plan.md")]
pub mod paid_plan {}

#[doc = include_str!("guide/exact.md")]
pub mod exact {}

#[doc = include_str!("guide/in_flight.md")]
pub mod in_flight {}

#[cfg(feature = "tower")]
#[doc = include_str!("guide/reservations.md")]
pub mod reservations {}

#[cfg(feature = "tower")]
#[doc = include_str!("guide/priorities.md")]
pub mod priorities {}

#[cfg(feature = "tower")]
#[doc = include_str!("guide/soft_limits.md")]
pub mod soft_limits {}

#[doc = include_str!("guide/operations.md")]
pub mod operations {}

#[doc = include_str!("guide/snapshots.md")]
pub mod snapshots {}

#[cfg(feature = "config")]
#[doc = include_str!("guide/configuration.md")]
pub mod configuration {}

#[doc = include_str!("guide/platforms.md")]
pub mod platforms {}

#[cfg(feature = "dns")]
#[doc = include_str!("guide/kubernetes.md")]
pub mod kubernetes {}

#[cfg(feature = "metrics")]
#[doc = include_str!("guide/metrics.md")]
pub mod metrics {}

#[doc = include_str!("guide/encryption.md")]
pub mod encryption {}

#[cfg(all(feature = "failover", feature = "memcached", feature = "redis"))]
#[doc = include_str!("guide/stores.md")]
pub mod stores {}

#[doc = include_str!("guide/testing.md")]
pub mod testing {}

#[cfg(feature = "tower")]
#[doc = include_str!("guide/migration.md")]
pub mod migration {}
