//! Two engines that exchange datagrams in virtual time, without sockets. Tests use them as a source of valid datagrams.

use std::{net::SocketAddr, sync::Arc};

use bytes::Bytes;
use peerlimit::{
    Quota,
    bucket::Timestamp,
    crdt::RunId,
    gossip::{Engine, EngineConfig, StreamCommand, wire::NodeName},
    table::{ScopeSpec, Table, TableOptions},
};

/// A quota so large that no request is refused.
pub const QUOTA: Quota = Quota::per_second(1_000_000);

/// An engine with its table, in virtual time.
pub struct Node {
    pub engine: Engine,
    pub table: Arc<Table>,
    pub scope: Arc<ScopeSpec>,
    pub addr: SocketAddr,
}

impl Node {
    pub fn new(number: u16) -> Self {
        let addr = SocketAddr::from(([127, 0, 0, 1], 7_000 + number));
        let name = NodeName::try_from(format!("node-{number}")).expect("a short name");
        let config = EngineConfig::new(name, addr, RunId::from_raw(u64::from(number)));
        let table = Arc::new(Table::new(TableOptions { max_keys: 1 << 16, publish: true, seed: [1, 2] }));
        let scope = table.scopes().get_or_add("", QUOTA);
        let engine = Engine::new(config, Arc::clone(&table), at(0));
        Self { engine, table, scope, addr }
    }

    fn datagrams(&mut self) -> Vec<(SocketAddr, Bytes)> {
        // Close all streams, because only datagrams are simulated.
        while let Some(command) = self.engine.poll_stream() {
            if let StreamCommand::Open(id, _) = command {
                self.engine.handle_stream_closed(at(0), id);
            }
        }
        while self.engine.poll_event().is_some() {}
        std::iter::from_fn(|| self.engine.poll_transmit()).map(|transmit| (transmit.to, transmit.payload)).collect()
    }
}

pub fn at(millis: u64) -> Timestamp {
    Timestamp::from_millis(millis)
}

/// Runs two nodes for three seconds of virtual time, in which they find each other. Returns the first node, the
/// datagrams that both nodes sent, and the current time in milliseconds.
pub fn pair() -> (Node, Vec<Bytes>, u64) {
    let (mut one, mut other) = (Node::new(1), Node::new(2));
    let mut seen = Vec::new();
    one.engine.handle_found(at(0), &[other.addr]);
    for millis in 0..3_000 {
        if millis % 50 == 0 {
            for key in 0_u64..20 {
                let digest = other.scope.digest(&key.to_le_bytes());
                assert!(other.table.decide(&other.scope.meter(), digest, 1, at(millis)).allowed);
            }
        }
        for node in [&mut one, &mut other] {
            if node.engine.poll_timeout() <= at(millis) {
                node.engine.handle_timeout(at(millis));
            }
        }
        let sent: Vec<_> = one.datagrams().into_iter().chain(other.datagrams()).collect();
        for (to, payload) in sent {
            let node = if to == one.addr { &mut one } else { &mut other };
            node.engine.handle_datagram(at(millis), &payload);
            seen.push(payload);
        }
    }
    assert_eq!((one.engine.members().len(), other.engine.members().len()), (1, 1), "the nodes do not know each other");
    (one, seen, 3_000)
}
