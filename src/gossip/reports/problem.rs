//! The faults that a node reports while they last.

use std::{fmt, net::SocketAddr};

/// A current fault of a node, and what helps; see [`Health::problems`](crate::Health::problems).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Problem {
    /// The kind of fault.
    pub kind: ProblemKind,
    /// What is wrong, in one line for people. It names at most eight addresses.
    pub description: String,
    /// What an operator can do about it.
    pub remedy: &'static str,
}

impl Problem {
    pub(crate) fn new(kind: ProblemKind, description: impl Into<String>, remedy: &'static str) -> Self {
        Self { kind, description: description.into(), remedy }
    }

    /// Adds the addresses that have the problem. Returns `None` if there are none.
    pub(crate) fn at(mut self, addrs: impl IntoIterator<Item = SocketAddr>) -> Option<Self> {
        const MAX_NAMED: usize = 8;
        let mut addrs = addrs.into_iter().fuse();
        let named: Vec<_> = addrs.by_ref().take(MAX_NAMED).map(|addr| addr.to_string()).collect();
        self.description += &match addrs.count() {
            0 => format!(" ({})", named.join(", ")),
            more => format!(" ({} and {more} more)", named.join(", ")),
        };
        (!named.is_empty()).then_some(self)
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.description, self.remedy)
    }
}

macro_rules! kinds {
    ($($(#[$doc:meta])* $kind:ident = $name:literal,)*) => {
        /// The kind of a [`Problem`].
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        pub enum ProblemKind {
            $($(#[$doc])* $kind,)*
        }

        impl ProblemKind {
            #[cfg(feature = "metrics")]
            pub(crate) const ALL: &[Self] = &[$(Self::$kind),*];

            /// Returns the name in the log and in metrics, such as `members_missing`.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$kind => $name,)*
                }
            }
        }
    };
}

kinds! {
    /// The node was closed, or its runtime has ended, or has not run its task for three seconds. A blocked log, such
    /// as a full pipe, stops the task too. Or the process has forked since the start.
    NotRunning = "not_running",
    /// The host no longer has the address that the node advertises.
    AddressLost = "address_lost",
    /// The node [waits for the counts](crate::Limiter::wait_for_counts) of the cluster.
    NoCounts = "no_counts",
    /// Members have vanished without leaving. A member stops counting when discovery stops listing it, or after five
    /// minutes if discovery has never listed it.
    MembersMissing = "members_missing",
    /// Discovery lists addresses at which no member has answered for a minute, or the node has reached none at its start.
    SilentAddresses = "silent_addresses",
    /// See [`Health::discovery_failing`](crate::Health::discovery_failing).
    DiscoveryFailing = "discovery_failing",
    /// See [`Health::sync_failing`](crate::Health::sync_failing).
    SyncFailing = "sync_failing",
    /// See [`Health::overload`](crate::Health::overload).
    Overloaded = "overloaded",
    /// See [`PeerHealth::shares_limits`](crate::PeerHealth::shares_limits).
    MismatchedPeers = "mismatched_peers",
    /// The [wall clock](crate::PeerHealth::clock_skew) of a peer differs by more than ten seconds.
    ClockSkew = "clock_skew",
    /// See [`Health::time_zones_differ`](crate::Health::time_zones_differ).
    TimeZonesDiffer = "time_zones_differ",
    /// See [`Health::exact`](crate::Health::exact). Or a member has missed the [timeout](crate::Exact::timeout) of most
    /// requests in an exact scope, for three times the sum of `probe_interval` and `suspicion_timeout`. That problem ends
    /// when the member answers three quarters in time, or a minute after the last timeout. The same applies to a member
    /// that misses most recalls of a [mostly local](crate::Exact::mostly_local) scope.
    ExactTrouble = "exact_trouble",
    /// See [`Health::in_flight`](crate::Health::in_flight).
    InFlightTrouble = "in_flight_trouble",
    /// See [`Health::short_of_memory`](crate::Health::short_of_memory).
    ShortOfMemory = "short_of_memory",
    /// See [`Health::bans_full`](crate::Health::bans_full).
    BansFull = "bans_full",
    /// See [`Health::quotas_full`](crate::Health::quotas_full).
    QuotasFull = "quotas_full",
    /// The last save of the snapshot file has failed, or the current save has run for over a minute.
    SnapshotFailing = "snapshot_failing",
    /// A call of a scope that is [stored in Redis](crate::guide::stores) has failed within the last ten seconds.
    StoreFailing = "store_failing",
    /// Within the last ten minutes, the node has found that [Redis](crate::guide::stores) has lost the count of a window.
    StoreLostCounts = "store_lost_counts",
    /// This node and a peer choose their windows by times that are more than a second apart, and no
    /// [vote](crate::guide::quotas#wall-clocks) has corrected that. It is reported when their exchanges have shown the
    /// difference for two `anti_entropy_interval`s for each member: by default, for four seconds between two nodes.
    WindowsDiffer = "windows_differ",
}
