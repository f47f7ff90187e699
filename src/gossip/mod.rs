//! The gossip engine. It does no I/O: events and bytes go in, bytes and events come out.
//!
//! Time, randomness and bytes are arguments, so that tests can run whole clusters in one thread and in virtual time.
//! [`Engine`] is the entry point. It combines SWIM membership, the push of local admissions, and anti-entropy.
//! Anti-entropy delivers updates whose pushes were lost, and brings newcomers up to date.
//!
//! # Map
//!
//! `engine` has the inputs and outputs, and routes between three parts. Each part has its state, and borrows the `core`.
//! A part may call the parts below it, but never the engine.
//!
//! | module | holds |
//! |---|---|
//! | **The parts** | |
//! | `exact` | exact scopes: requests to a key's owner, hand-overs and receipts; in `slots`, in-flight limits |
//! | `exchanges` | anti-entropy: when and with which peer a node joins, compares logs, fetches levels and leaves |
//! | `publish` | the pushes of admissions, refunds and bans, within the datagram budget; in `sums`, summing |
//! | **The core** | |
//! | `roster` | peers, former peers and discovered addresses |
//! | `replica` | this node's buckets and log, and how a peer's update changes them |
//! | `outbox` | the datagrams and events that wait for the driver |
//! | `config`, `phase` | the settings, and the life cycle |
//! | `counts` | whether this node has the counts of the cluster |
//! | **Members** | |
//! | `membership`, `peer` | SWIM, and the state of one peer |
//! | `responsiveness` | whether a peer responds as the owner of keys |
//! | `clocks` | the wall clocks of the members, and their vote on the time |
//! | `partition` | the share of a quota that a node may admit while members are unreachable |
//! | `pauses` | the detection of times during which this node has not run |
//! | `non_members` | the limits on the work that non-members can cause |
//! | **Counts** | |
//! | `state_exchange`, `transfer` | the steps of one exchange, and the data that a node sends in it |
//! | `lineage` | which updates a node's levels contain, and whose levels are better |
//! | `restoration`, `origin` | the start from snapshots, and the snapshots without a log that the levels include |
//! | **Bytes** | |
//! | `wire`, `seal` | the format of each message, and the encryption of frames |
//! | **Reports** | |
//! | `stats`, `problem`, `overload` | counters, lasting faults, and the causes of overload |
//! | `rare_paths` | the marks by which a simulation lists the paths that it has not reached |
//!
//! To follow an admission to a peer, read `publish::push`, `wire::deltas`, `engine::datagrams` and `replica::deltas`.
//! If its datagrams are lost, it goes through `transfer`, `wire::records`, `replica::records` and `replica::outcome`.

mod clocks;
mod config;
mod core;
mod counts;
mod engine;
mod exact;
mod exchanges;
mod lineage;
mod members;
mod non_members;
mod origin;
mod outbox;
mod partition;
mod phase;
mod publish;
mod replica;
mod reports;
pub mod seal;
pub mod wire;

#[cfg(test)]
mod tests;

pub use config::{EngineConfig, Limits, Pace, Preset, STALL_TIMEOUT, Summing};
pub use counts::{CountsStatus, Port};
pub use engine::Engine;
pub(crate) use exact::TURN_RENEWAL;
pub use exact::{
    Fallback, InFlightStatus, Reply, RequestId, SlotOutcome, SlotRequest, Slots, StrictCallers, Ticket, WhenSilent,
    owner_among,
};
pub use exchanges::{FIRST_FRAME_TIMEOUT, MAX_DURATION, Restoration, StreamCommand, StreamId};
pub use members::{Member, MemberState, PeerHealth};
pub use non_members::NonMembers;
pub use origin::{Origin, SnapshotId, SnapshotState};
pub use outbox::{Event, Transmit};
pub use partition::PartitionPolicy;
pub use replica::{LogEntry, UnmatchedKind};
pub use reports::{Drops, Evictions, ExactStatus, Overload, Problem, ProblemKind, RarePath, Stats};
pub use seal::{Sealing, SecretError, Secrets};
