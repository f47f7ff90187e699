//! The wall clocks of the members, and their vote on the time by which a node chooses its windows.
//!
//! In each exchange, two nodes report their clocks. A node follows its host's clock, unless the clocks of most members'
//! hosts are ahead of it, or most are behind it. Each node votes alone, and only the clocks of hosts count. So a voted
//! time cannot spread from node to node, except to a newcomer.
//!
//! A report gives a span, because the peer has read its clock at some instant of the round trip. If the spans of most
//! members' hosts lie more than 100 ms to one side of its host's clock, the node follows the nearest time that this
//! majority allows. It returns when most spans come within 50 ms of that clock.
//!
//! A vote that moves the time back is either a correction, or part of a step of all clocks. After such a step, the
//! earlier window's counts may be gone, and the later window must continue. So each report states whether its clock is
//! *steady*: it has not jumped since the node's start. If a steady clock shows the new time, that clock has kept the
//! counts of its windows, and the node forgets its wrong time.
//!
//! Rejected: keep the cluster's time by the monotonic clock. That clock stops in a frozen virtual machine. Nodes with
//! right wall clocks then wake up in yesterday's window, and lock out honest clients.
//!
//! Rejected: let an owner refuse requests while its clock differs from the cluster's. One wrong host then causes an
//! outage of its keys: a ninth of the calls time out.
//!
//! Rejected: let only the owner's clock choose a key's window. A wrong owner misdates all its keys, and their windows
//! change whenever they move. Approximate scopes have no owner.
//!
//! Rejected: give lockouts a wider margin against wrong clocks. A margin covers only a small error, and gives each
//! guesser more attempts. Quotas still pass twice.
//!
//! Rejected: leave wrong clocks to the vote, and forget the clocks of peers. These clocks keep the counts wherever no
//! vote helps: after a jump, and between two nodes.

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

pub(super) fn report(calendar: &Calendar, now: Timestamp) -> ClockReport {
    let millis = |clock: Offset| clock.wall_at(now).as_millis() as u64;
    let [host, own] = [calendar.host_offset(), calendar.offset()];
    ClockReport {
        host_millis: millis(host),
        voted_millis: (own != host).then(|| millis(own)),
        is_steady: calendar.is_host_steady(),
    }
}
