//! The gossip engine. It does no I/O: events and bytes go in, bytes and events come out.
//!
//! Time, randomness and bytes are arguments, so that tests can run whole clusters in one thread and in virtual time.
//! [`Engine`] is the entry point. It combines SWIM membership, the push of local admissions, and anti-entropy.
//! Anti-entropy delivers updates whose pushes were lost, and brings newcomers up to date.
//!
//! # Map
//!
//! `engine` has the inputs and outputs, and routes between three parts: `exact`, `exchanges` and `publish`. Each part has
//! its state, and may call the later ones, but never the engine.
//!
//! All parts borrow the `core`. It holds the `members`, the `replica` with this node's counts, the vote of the `clocks`,
//! the `outbox`, and the counters in `reports`. `lineage` and `origin` tell which updates a node's levels contain.
//! `wire` and `seal` turn messages into bytes. `tests/api/layers.rs` checks the order of all modules.
//!
//! To follow an admission to a peer, read `publish::push`, `wire::deltas`, `engine::datagrams` and `replica::deltas`.
//! If its datagrams are lost, it goes through `exchanges::transfer`, `wire::records`, `replica::records` and
//! `replica::outcome`.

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
