//! What a node reports about itself and its peers: problems, readiness and counters.
//!
//! Start with [`Limiter::health`](crate::Limiter::health). It returns a [`Health`], which lists each current [`Problem`]
//! with its remedy. A readiness probe reads the [`CountsStatus`]. [`Stats`] has the counters of a node, and
//! [`ScopeStats`] those of one scope. [Troubleshooting](crate::guide::troubleshooting) lists the problems.
//!
//! Each type can also be imported from the crate's root, as in `use peerlimit::Health`.

pub use crate::{
    crdt::RunId,
    gossip::{
        CountsStatus, Drops, Evictions, ExactStatus, InFlightStatus, Member, MemberState, Overload, PeerHealth,
        Problem, ProblemKind, Stats,
    },
    limiter::{Health, InFlightStats, ScopeStats, SnapshotHealth},
    table::TopKey,
};
