//! Faults inside a node: stopped processes, and forged updates.

use std::time::Duration;

use bytes::Bytes;
use peerlimit::{
    crdt::{Delta, Epoch, ScopeId, Version},
    gossip::wire::{ClusterId, DeltaWriter, Tag, encode_frame},
};

use super::{Cluster, SimEvent};

/// Number of datagrams that an operating system queues for a stopped process. Further datagrams are dropped.
const SOCKET_BUFFER: usize = 256;

impl Cluster {
    /// Stops the process of node `index`, as SIGSTOP does. Its clock goes on, and its events are queued.
    pub fn freeze(&mut self, index: usize) {
        self.nodes[index].held = Some(Vec::new());
    }

    /// Continues the process of node `index`, and immediately delivers all queued events.
    pub fn thaw(&mut self, index: usize) {
        for event in self.nodes[index].held.take().unwrap_or_default() {
            self.dispatch(event);
        }
    }

    /// Ends node `index` like a program that drops its limiter and exits.
    pub fn drop_limiter(&mut self, index: usize) {
        self.with_engine(index, |engine, now| engine.leave_at_once(now));
    }

    /// Queues the event if it is for a stopped process. Otherwise, returns the event.
    pub(super) fn hold(&mut self, event: SimEvent) -> Option<SimEvent> {
        let node = match &event {
            SimEvent::Wake { node, .. } | SimEvent::Discover { node, .. } => *node,
            SimEvent::Datagram { to, .. } | SimEvent::Connect { to, .. } => *to,
            SimEvent::Connected(end)
            | SimEvent::Frame { to: end, .. }
            | SimEvent::Writable(end)
            | SimEvent::Closed(end) => end.node,
        };
        let Some(held) = &mut self.nodes[node].held else { return Some(event) };
        let is_datagram = |event: &SimEvent| matches!(event, SimEvent::Datagram { .. });
        if !is_datagram(&event) || held.iter().filter(|held| is_datagram(held)).count() < SOCKET_BUFFER {
            held.push(event);
        }
        None
    }

    /// Makes node `index` send all its peers a forged update, which claims that it admitted `u64::MAX` permits.
    pub fn lie(&mut self, index: usize, key: &str) {
        self.lies += 1;
        let (run, digest) = (self.engine(index).identity().run, self.digest(key));
        let (epoch, version) = (Epoch::from_raw(self.lies as u32), Version::from_raw(1_000_000 + self.lies));
        let scope = ScopeId::of("");
        let mut writer = DeltaWriter::default();
        writer.push(&Delta { scope, digest, epoch, from: 0, to: u64::MAX, version }, Duration::ZERO);
        for body in writer.finish() {
            let payload: Bytes = encode_frame(ClusterId::new(""), run, Tag::Deltas, &body);
            for to in (0..self.nodes.len()).filter(|to| *to != index) {
                let at = self.now + self.link.delay;
                self.schedule(at, SimEvent::Datagram { from: index, to, payload: payload.clone() });
            }
        }
    }
}
