//! Engines on a perfect network, in virtual time.

mod deployment;

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use peerlimit::{
    bucket::{Decision, Quota, Timestamp},
    crdt::{Cell, Delta, Digest, Epoch, RunId, ScopedDigest, Version},
    gossip::{
        Engine, EngineConfig, StreamCommand, StreamId,
        wire::{ClusterId, DeltaWriter, HEADER_LEN, NodeName, SyncMessage, Tag, encode_frame},
    },
    table::{ScopeSpec, Table, TableOptions},
};

pub use deployment::{Deployment, addrs, daily};

pub fn at(millis: u64) -> Timestamp {
    Timestamp::from_millis(millis)
}

pub fn cluster() -> ClusterId {
    ClusterId::new("")
}

pub fn has_tag(frame: &Bytes, tag: Tag) -> bool {
    frame[HEADER_LEN - 1] == tag as u8
}

pub struct Node {
    pub engine: Engine,
    pub table: Arc<Table>,
    pub spec: Arc<ScopeSpec>,
    pub addr: SocketAddr,
}

impl Node {
    /// Creates node number `id`, with a quota of 10 permits per second. Its clock starts at `now`.
    pub fn new(id: u8, now: Timestamp, tune: impl FnOnce(&mut EngineConfig)) -> Self {
        Self::with_quota(id, now, Quota::per_second(10), tune)
    }

    pub fn with_quota(id: u8, now: Timestamp, quota: Quota, tune: impl FnOnce(&mut EngineConfig)) -> Self {
        let addr = SocketAddr::from(([10, 0, 0, id], 7_946));
        let name = NodeName::try_from(format!("node-{id}")).expect("valid node name");
        let mut config = EngineConfig::new(name, addr, RunId::from_raw(id.into()));
        tune(&mut config);
        let table = Arc::new(Table::new(TableOptions { max_keys: 1 << 16, publish: true, seed: [1, 2] }));
        let spec = table.scopes().get_or_add("default", quota);
        Self { engine: Engine::new(config, Arc::clone(&table), now), table, spec, addr }
    }

    pub fn run(&self) -> RunId {
        self.engine.identity().run
    }

    pub fn key(&self, key: u64) -> Digest {
        self.spec.digest(&key.to_le_bytes())
    }

    /// Returns the cells that the node holds for a key.
    pub fn cells(&self, key: u64) -> Vec<Cell> {
        let key = ScopedDigest { scope: self.spec.id(), digest: self.key(key) };
        self.engine.log().cells_of(key).collect()
    }

    pub fn check(&mut self, now: Timestamp, key: u64, cost: u64) -> Decision {
        self.table.decide(&self.spec.meter(), self.key(key), cost, now)
    }

    pub fn remaining(&self, now: Timestamp, key: u64) -> u64 {
        self.table.peek(&self.spec.meter(), self.key(key), 1, now).remaining
    }

    /// Drains the engine's outputs, and returns them as text.
    pub fn outputs(&mut self) -> Vec<String> {
        let mut outputs = Vec::new();
        while let Some(transmit) = self.engine.poll_transmit() {
            outputs.push(format!("{transmit:?}"));
        }
        while let Some(command) = self.engine.poll_stream() {
            outputs.push(format!("{command:?}"));
        }
        while let Some(event) = self.engine.poll_event() {
            outputs.push(format!("{event:?}"));
        }
        outputs
    }

    pub fn delta(&self, key: u64, from: u64, to: u64, version: u64) -> Delta {
        let version = Version::from_raw(version);
        Delta { scope: self.spec.id(), digest: self.key(key), epoch: Epoch::default(), from, to, version }
    }
}

/// Returns the datagram in which `sender` publishes these deltas.
pub fn datagram(sender: RunId, deltas: &[Delta]) -> Bytes {
    let mut writer = DeltaWriter::default();
    deltas.iter().for_each(|delta| writer.push(delta, Duration::from_millis(7)));
    encode_frame(cluster(), sender, Tag::Deltas, &writer.finish()[0])
}

pub fn step(sender: RunId, message: &SyncMessage) -> Bytes {
    encode_frame(cluster(), sender, Tag::Sync, &message.encode())
}

/// Nodes on a network without loss or delay. `wire` can drop, change or add frames.
pub struct Net {
    pub nodes: Vec<Node>,
    pub now: Timestamp,
    /// The other end of each stream.
    pub links: BTreeMap<(usize, StreamId), (usize, StreamId)>,
    /// All outputs of all nodes, in order.
    pub transcript: Vec<String>,
    /// Simulates the network: takes the sender's index and a sent frame, and returns the frames that the receiver gets.
    pub wire: fn(usize, &Bytes) -> Vec<Bytes>,
    /// Every datagram that was sent, with its sender's index and its destination.
    pub datagrams: Vec<(usize, SocketAddr, Bytes)>,
    /// Every frame that was sent on a stream, with its sender's index.
    pub frames: Vec<(usize, Bytes)>,
    /// Further addresses at which nodes receive datagrams, each with the node's own address.
    pub aliases: BTreeMap<SocketAddr, SocketAddr>,
    /// Whether all attempts to open a stream fail.
    pub refuses_streams: bool,
}

impl Net {
    /// Creates two nodes that know each other.
    pub fn pair(tune: fn(&mut EngineConfig)) -> Self {
        let now = at(1_000);
        Self::joined(vec![Node::new(1, now, tune), Node::new(2, now, tune)], |_, frame| vec![frame.clone()])
    }

    pub fn new(nodes: Vec<Node>, now: Timestamp, wire: fn(usize, &Bytes) -> Vec<Bytes>) -> Self {
        let (links, transcript, datagrams, frames, aliases) = Default::default();
        Self { nodes, now, links, transcript, wire, datagrams, frames, aliases, refuses_streams: false }
    }

    /// Forms a two-node cluster. `wire` simulates the network between the nodes.
    pub fn joined(nodes: Vec<Node>, wire: fn(usize, &Bytes) -> Vec<Bytes>) -> Self {
        let now = at(1_000);
        let mut net = Self::new(nodes, now, wire);
        let first = net.nodes[0].addr;
        net.nodes[0].engine.handle_found(now, &[]);
        net.nodes[1].engine.handle_found(now, &[first]);
        net.settle();
        for node in &net.nodes {
            assert_eq!(node.engine.members().len(), 1, "{:?} has not joined", node.engine.identity());
        }
        net
    }

    /// Delivers the outputs of all nodes, until no node has any output left.
    pub fn settle(&mut self) {
        let mut busy = true;
        while busy {
            busy = false;
            for from in 0..self.nodes.len() {
                while let Some(transmit) = self.nodes[from].engine.poll_transmit() {
                    busy = true;
                    self.transcript.push(format!("{:?} {from} {transmit:?}", self.now));
                    self.datagrams.push((from, transmit.to, transmit.payload.clone()));
                    let addr = self.aliases.get(&transmit.to).unwrap_or(&transmit.to);
                    if let Some(to) = self.nodes.iter_mut().find(|node| node.addr == *addr) {
                        for bytes in (self.wire)(from, &transmit.payload) {
                            to.engine.handle_datagram(self.now, &bytes);
                        }
                    }
                }
                while let Some(command) = self.nodes[from].engine.poll_stream() {
                    busy = true;
                    self.transcript.push(format!("{:?} {from} {command:?}", self.now));
                    self.stream(from, command);
                }
                while let Some(event) = self.nodes[from].engine.poll_event() {
                    self.transcript.push(format!("{:?} {from} {event:?}", self.now));
                }
            }
        }
    }

    fn stream(&mut self, from: usize, command: StreamCommand) {
        match command {
            StreamCommand::Open(id, addr) => {
                let Some(to) = self.nodes.iter().position(|node| node.addr == addr && !self.refuses_streams) else {
                    return self.nodes[from].engine.handle_stream_closed(self.now, id);
                };
                match self.nodes[to].engine.accept_stream(self.now) {
                    Some(there) => {
                        self.links.insert((from, id), (to, there));
                        self.links.insert((to, there), (from, id));
                        self.nodes[from].engine.handle_stream_writable(self.now, id);
                    }
                    None => self.nodes[from].engine.handle_stream_closed(self.now, id),
                }
            }
            StreamCommand::Send(id, frame) => {
                if let Some((to, there)) = self.links.get(&(from, id)).copied() {
                    self.frames.push((from, frame.clone()));
                    for bytes in (self.wire)(from, &frame) {
                        self.nodes[to].engine.handle_stream_frame(self.now, there, &bytes);
                    }
                    self.nodes[from].engine.handle_stream_writable(self.now, id);
                }
            }
            StreamCommand::Close(id) | StreamCommand::Cut(id) => {
                if let Some((to, there)) = self.links.remove(&(from, id)) {
                    self.links.remove(&(to, there));
                    self.nodes[to].engine.handle_stream_closed(self.now, there);
                }
            }
        }
    }

    /// Advances the time to `end`, and runs each timer when it is due.
    pub fn run_until(&mut self, end: Timestamp) {
        loop {
            let next = self.nodes.iter().map(|node| node.engine.poll_timeout()).min().expect("there are nodes");
            if next > end {
                self.now = end;
                return;
            }
            self.now = self.now.max(next);
            for node in &mut self.nodes {
                node.engine.handle_timeout(self.now);
            }
            self.settle();
        }
    }
}
