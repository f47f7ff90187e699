//! The gossip engine. It does no I/O: events and bytes go in, bytes and events come out.
//!
//! Time, randomness and bytes are arguments, so that tests can run whole clusters in one thread and in virtual time.
//! [`Engine`] is the entry point. It combines SWIM membership, the push of local admissions, and anti-entropy.
//! Anti-entropy delivers updates whose pushes were lost, and brings newcomers up to date.

mod config;
mod engine;
mod lineage;
mod membership;
mod non_members;
mod origin;
mod overload;
mod partition;
mod pauses;
mod peer;
mod rare_paths;
mod refusals;
mod replica;
mod restoration;
pub mod seal;
mod state_exchange;
mod stats;
mod transfer;
pub mod wire;

pub use config::{EngineConfig, Limits, Pace, Preset, Summing};
pub use engine::{
    Engine, Event, ExactStatus, InFlightStatus, Reply, RequestId, SlotOutcome, SlotRequest, Slots, StreamCommand,
    StreamId, StrictCallers, Ticket, Transmit, WhenSilent,
};
pub use membership::{Member, MemberState};
pub use non_members::NonMembers;
pub use origin::{Origin, SnapshotId, SnapshotState};
pub use overload::Overload;
pub use partition::PartitionPolicy;
pub use peer::PeerHealth;
pub use rare_paths::RarePath;
pub use refusals::Refusals;
pub use replica::{LogEntry, UnmatchedKind};
pub use restoration::Restoration;
pub use seal::{Sealing, SecretError, Secrets};
pub use state_exchange::{FIRST_FRAME_TIMEOUT, MAX_DURATION, STALL_TIMEOUT};
pub use stats::{Drops, Evictions, Stats};
