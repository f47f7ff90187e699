//! The datagrams and events that wait for the driver.

use std::{collections::VecDeque, net::SocketAddr};

use bytes::Bytes;

use super::{Member, Overload, Stats, wire::MAX_DATAGRAM};

/// A datagram to send.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transmit {
    /// The recipient.
    pub to: SocketAddr,
    /// The contents: at most [`MAX_DATAGRAM`] bytes. All recipients of one frame share the
    /// same buffer.
    pub payload: Bytes,
}

/// An event that an operator may want to know about.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// The node has finished starting up: it fetched the cluster's state, found no cluster, or timed out. Emitted once.
    Ready,
    /// No peer answered, so the node starts alone and keeps trying to join. Holds the number of discovered addresses,
    /// or 0 if discovery has not answered yet.
    NoPeersReachable(usize),
    /// The node has peers, but none has sent the cluster's state in time. It becomes ready, and keeps trying.
    JoinTimedOut,
    /// The node becomes ready in a cluster that seems new, although some discovered addresses have not answered.
    OnlyNewcomersReachable,
    /// For a minute, discovery has listed only this address, which is an alias of a peer. Emitted once.
    VirtualIp(SocketAddr),
    /// All exchanges that this node opens have been failing, although the peer at this address is alive.
    SyncFailing(SocketAddr),
    /// An exchange has completed after [`Event::SyncFailing`].
    SyncRecovered,
    /// Updates have begun to wait for this cause; with `None`, they have stopped waiting.
    Overload(Option<Overload>),
    /// The node has begun or stopped to send the permits of quiet keys to their summers.
    Summing(bool),
    /// A member joined or came back.
    MemberUp(Member),
    /// A member left or was declared down.
    MemberDown(Member),
    /// This node was declared down by mistake and has rejoined.
    Rejoined,
    /// [`Engine::leave`](super::Engine::leave) has finished and queued its last messages. Drain the outputs and stop.
    Left,
}

#[derive(Debug, Default)]
pub(super) struct Outbox {
    pub(super) transmits: VecDeque<Transmit>,
    /// The low-priority send queue of exact scopes, so that a flood of requests cannot delay failure detection.
    pub(super) exact: VecDeque<Transmit>,
    pub(super) events: VecDeque<Event>,
}

impl Outbox {
    /// Capacity of the send queue, in datagrams. Enough to flush pending updates to a large cluster.
    const MAX_TRANSMITS: usize = 1 << 16;
    /// Capacity of the send queue for exact scopes, in datagrams.
    pub(super) const MAX_EXACT_TRANSMITS: usize = 1 << 12;

    pub(super) fn transmit(&mut self, transmit: Transmit, stats: &mut Stats) {
        debug_assert!(transmit.payload.len() <= MAX_DATAGRAM, "datagram of {} bytes", transmit.payload.len());
        if self.transmits.len() >= Self::MAX_TRANSMITS {
            // The send queue is full, so this datagram is dropped. Peers receive its updates later, by anti-entropy.
            stats.drops.backlog += 1;
            return;
        }
        stats.count_sent(&transmit.payload);
        self.transmits.push_back(transmit);
    }

    pub(super) fn poll_transmit(&mut self) -> Option<Transmit> {
        self.transmits.pop_front().or_else(|| self.exact.pop_front())
    }
}
