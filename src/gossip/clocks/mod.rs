//! The wall clocks of the members, and their vote on the time by which a node chooses its windows.
//!
//! In each exchange, two nodes report their clocks. A node follows its host's clock, unless the clocks of most members'
//! hosts are ahead of it, or most are behind it. Each node votes alone, and only the clocks of hosts count. So a voted
//! time cannot spread from node to node, except to a newcomer.

mod peer_clock;
mod span;
mod voting;

use crate::{
    bucket::Timestamp,
    table::{Calendar, Offset},
};

use super::wire::ClockReport;

pub(super) use peer_clock::{Asked, PeerClock};
pub(super) use voting::Voting;

/// Returns what this node reports of its clocks.
pub(super) fn report(calendar: &Calendar, now: Timestamp) -> ClockReport {
    let millis = |clock: Offset| clock.wall_at(now).as_millis() as u64;
    let [host, own] = [calendar.host_offset(), calendar.offset()];
    ClockReport {
        host_millis: millis(host),
        voted_millis: (own != host).then(|| millis(own)),
        is_steady: calendar.is_host_steady(),
    }
}
