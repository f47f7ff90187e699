//! The gossip engine. It does no I/O: events and bytes go in, bytes and events come out.
//!
//! Time, randomness and bytes are arguments, so that tests can run whole clusters in one thread and in virtual time.
//! [`Engine`] is the entry point. It combines SWIM membership, the push of local admissions, and anti-entropy.
//! Anti-entropy delivers updates whose pushes were lost, and brings newcomers up to date.

mod config;
mod core;
mod counts;
mod engine;
mod exact;
mod exchanges;
mod lineage;
mod membership;
mod non_members;
mod origin;
mod outbox;
mod overload;
mod partition;
mod pauses;
mod peer;
mod phase;
mod problem;
mod publish;
mod rare_paths;
mod refusals;
mod replica;
mod restoration;
mod roster;
pub mod seal;
mod state_exchange;
mod stats;
mod transfer;
pub mod wire;

#[cfg(test)]
mod tests;

pub use config::{EngineConfig, Limits, Pace, Preset, STALL_TIMEOUT, Summing};
pub use counts::{CountsStatus, Port};
pub use engine::Engine;
pub(crate) use exact::TURN_RENEWAL;
pub use exact::{InFlightStatus, Reply, RequestId, SlotOutcome, SlotRequest, Slots, StrictCallers, Ticket, WhenSilent};
pub use exchanges::{StreamCommand, StreamId};
pub use membership::{Member, MemberState};
pub use non_members::NonMembers;
pub use origin::{Origin, SnapshotId, SnapshotState};
pub use outbox::{Event, Transmit};
pub use overload::Overload;
pub use partition::PartitionPolicy;
pub use peer::PeerHealth;
pub use problem::{Problem, ProblemKind};
pub use rare_paths::RarePath;
pub use refusals::Refusals;
pub use replica::{LogEntry, UnmatchedKind};
pub use restoration::Restoration;
pub use seal::{Sealing, SecretError, Secrets};
pub use state_exchange::{FIRST_FRAME_TIMEOUT, MAX_DURATION};
pub use stats::{Drops, Evictions, ExactStatus, Stats};
