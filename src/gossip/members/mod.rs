//! The other nodes: which are members, what this node knows of each, and whether it has itself been paused.

mod membership;
mod pauses;
mod peer;
mod responsiveness;
mod roster;
mod verdicts;

pub(super) use membership::Membership;
pub use membership::{Member, MemberState};
pub(super) use pauses::Pauses;
pub use peer::PeerHealth;
pub(super) use peer::{Peer, Restored};
pub(super) use responsiveness::Responsiveness;
pub(super) use roster::Roster;
