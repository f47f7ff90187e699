//! The state of the cluster, as it is sent to the page. The page computes rates from the counters.

use std::{collections::VecDeque, net::SocketAddr};

use peerlimit::{Member, MemberState};
use serde::Serialize;

use crate::{
    command::Limit,
    network::{Datagrams, Side},
};

#[derive(Debug, Serialize)]
pub(crate) struct State<'a> {
    /// Milliseconds since the playground started.
    pub(crate) at_ms: u64,
    /// Permits per second.
    pub(crate) rate: u64,
    pub(crate) burst: u64,
    /// Number of requests that a single bucket would have admitted.
    pub(crate) central: u64,
    pub(crate) limit: Limit,
    pub(crate) cut: bool,
    /// The percentage of datagrams that are lost.
    pub(crate) loss: u8,
    pub(crate) delay_ms: u8,
    pub(crate) max_nodes: usize,
    pub(crate) max_load: u32,
    pub(crate) is_debug_build: bool,
    pub(crate) datagrams: Datagrams,
    pub(crate) nodes: Vec<NodeState>,
    /// Recent events, oldest first.
    pub(crate) happened: &'a VecDeque<Happened>,
}

/// An event shown on the page, such as "node-2 killed".
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Happened {
    pub(crate) at_ms: u64,
    pub(crate) text: String,
}

#[derive(Debug, Serialize)]
pub(crate) struct NodeState {
    /// The node's number, from 1.
    pub(crate) node: usize,
    pub(crate) name: String,
    pub(crate) up: bool,
    /// Whether the node is ready, and therefore receives requests.
    pub(crate) ready: bool,
    /// The node's side of a network partition.
    pub(crate) side: Side,
    /// Requests per second.
    pub(crate) load: u32,
    pub(crate) offered: u64,
    pub(crate) admitted: u64,
    /// The requests that the playground has started late, for lack of CPU time.
    pub(crate) late: u64,
    /// The permits that remain in the node's bucket; `None` if the node is down.
    pub(crate) level: Option<u64>,
    /// The members that the node sees, including itself.
    pub(crate) members: Vec<Seen>,
}

/// An entry in a node's member list.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Seen {
    pub(crate) node: usize,
    pub(crate) suspect: bool,
}

impl NodeState {
    /// Converts a member list for display on the page. The `place` closure maps an address to its node index, if any.
    pub(crate) fn members(members: Vec<Member>, place: impl Fn(SocketAddr) -> Option<usize>) -> Vec<Seen> {
        let seen = members.into_iter().filter_map(|member| {
            let suspect = member.state == MemberState::Suspect;
            place(member.addr).map(|index| Seen { node: index + 1, suspect })
        });
        let mut seen: Vec<_> = seen.collect();
        seen.sort_unstable_by_key(|seen| seen.node);
        seen
    }
}
