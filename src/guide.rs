//! The guide: one page for each task.
//!
//! | page | |
//! |---|---|
//! | [`choosing`] | Which limit do I need? Start here. |
//! | [`guarantees`] | What holds in a deploy, a crash and a partition, with all exceptions. |
//! | [`concepts`] | The terms that the guide and the API use. |
//! | [`middleware`] | Keys, several limits, costs, headers, refusals. With the feature `tower`. |
//! | [`exact`] | Limits that are exact even in a burst of traffic. |
//! | [`waiting`] | Calling someone else's API: workers that wait for permits. |
//! | [`in_flight`] | Limits on the operations that run at a time. |
//! | [`reservations`] | Costs that are not known until the response ends. With the feature `tower`. |
//! | [`priorities`] | Keeping permits for interactive requests. With the feature `tower`. |
//! | [`soft_limits`] | Warnings instead of refusals. With the feature `tower`. |
//! | [`windows`] | Quotas for a calendar day or month, start days, time zones, wrong clocks. |
//! | [`rules`] | Plans, quotas for single customers, bans and lockouts. |
//! | [`paid_plan`] | Plans, billing days, teams, usage and prepaid credits in one service. |
//! | [`operations`] | Changing quotas, blocking keys, capacity, memory. |
//! | [`snapshots`] | Counts that survive a stop of all nodes. |
//! | [`configuration`] | Which settings matter; files and environment variables. With the feature `config`. |
//! | [`platforms`] | Where nodes can gossip, and where they cannot. |
//! | [`kubernetes`] | A headless service, probes, rolling deploys. With the feature `dns`. |
//! | [`metrics`] | What to watch, and why `/metrics` may be empty. With the feature `metrics`. |
//! | [`encryption`] | Secrets, and how to change them. |
//! | [`stores`] | Redis, memcached and failover. With all three features of the same names. |
//! | [`testing`] | A clock that moves only when a test advances it. |
//! | [`migration`] | Moving from governor and `tower_governor`. With the feature `tower`. |
//!
//! # In the repository
//!
//! Some pages are only in the repository, in the folder `docs`: `performance.md`, `security.md` and `compatibility.md`.

/// Defines a module for each page. Without the features after `if`, the module only names them, so that no link breaks.
///
/// A page defines its links as paths of files. Markdown uses the first definition of a link, so those in `links.txt`
/// replace them in rustdoc.
macro_rules! pages {
    ($($name:ident: $file:literal $(if $($feature:literal)and+)?,)+) => {$(
        $(
            #[cfg(not(all($(feature = $feature),+)))]
            #[doc = concat!("Enable these features to read this page:" $(, " `", $feature, "`")+)]
            pub mod $name {}

            $(#[cfg(feature = $feature)])+
        )?
        #[doc = include_str!("guide/links.txt")]
        #[doc = ""]
        #[doc = include_str!($file)]
        pub mod $name {}
    )+};
}

pages! {
    choosing: "guide/choosing.md",
    guarantees: "../docs/guarantees.md",
    concepts: "guide/concepts.md",
    middleware: "guide/middleware.md" if "tower",
    windows: "guide/windows.md",
    rules: "guide/rules.md",
    paid_plan: "guide/paid_plan.md",
    exact: "guide/exact.md",
    waiting: "guide/waiting.md",
    in_flight: "guide/in_flight.md",
    reservations: "guide/reservations.md" if "tower",
    priorities: "guide/priorities.md" if "tower",
    soft_limits: "guide/soft_limits.md" if "tower",
    operations: "guide/operations.md",
    snapshots: "guide/snapshots.md",
    configuration: "guide/configuration.md" if "config",
    platforms: "guide/platforms.md",
    kubernetes: "guide/kubernetes.md" if "dns",
    metrics: "guide/metrics.md" if "metrics",
    encryption: "guide/encryption.md",
    stores: "guide/stores.md" if "failover" and "memcached" and "redis",
    testing: "guide/testing.md",
    migration: "guide/migration.md" if "tower",
}
