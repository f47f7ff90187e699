//! Engines that start, find each other and leave.

use std::{net::SocketAddr, time::Duration};

use peerlimit::{
    bucket::{Quota, Timestamp},
    gossip::EngineConfig,
};

use super::{Net, Node, at};

pub fn addrs(ids: impl IntoIterator<Item = u8>) -> Vec<SocketAddr> {
    ids.into_iter().map(|id| SocketAddr::from(([10, 0, 0, id], 7_946))).collect()
}

pub fn daily(id: u8, now: Timestamp, tune: impl FnOnce(&mut EngineConfig)) -> Node {
    Node::with_quota(id, now, Quota::per_day(50), |config| {
        config.started = now.as_nanos() / 1_000_000;
        tune(config);
    })
}

pub trait Deployment {
    fn empty() -> Self;
    /// Starts `count` nodes that have the first one as their seed.
    fn seeded(count: u8) -> Self;
    fn start(&mut self, node: Node, found: &[SocketAddr]);
    /// Lets the last node leave, and returns its address.
    fn close_last(&mut self) -> SocketAddr;
    fn wait(&mut self, seconds: u64);
    fn member_counts(&self) -> Vec<u64>;
    fn count_events(&self, name: &str) -> usize;
    /// Returns how many datagrams are sent to `addr` in the next 30 seconds.
    fn count_datagrams_to(&mut self, addr: SocketAddr) -> usize;
}

impl Deployment for Net {
    fn empty() -> Self {
        Self::new(Vec::new(), at(1_000), |_, frame| vec![frame.clone()])
    }

    fn seeded(count: u8) -> Self {
        let mut net = Self::empty();
        for id in 1..=count {
            net.start(daily(id, net.now, |_| {}), &[SocketAddr::from(([10, 0, 0, 1], 7_946))]);
        }
        net.wait(20);
        assert_eq!(net.member_counts(), vec![u64::from(count); count.into()]);
        net
    }

    fn start(&mut self, mut node: Node, found: &[SocketAddr]) {
        node.engine.handle_found(self.now, found);
        self.nodes.push(node);
        self.settle();
    }

    fn close_last(&mut self) -> SocketAddr {
        self.nodes.last_mut().unwrap().engine.leave(self.now);
        self.settle();
        self.wait(1);
        self.nodes.pop().unwrap().addr
    }

    fn wait(&mut self, seconds: u64) {
        self.run_until(self.now.saturating_add(Duration::from_secs(seconds)));
    }

    fn member_counts(&self) -> Vec<u64> {
        self.nodes.iter().map(|node| node.engine.stats().members).collect()
    }

    fn count_events(&self, name: &str) -> usize {
        self.transcript.iter().filter(|line| line.contains(name)).count()
    }

    fn count_datagrams_to(&mut self, addr: SocketAddr) -> usize {
        self.datagrams.clear();
        self.wait(30);
        self.datagrams.iter().filter(|(_, to, _)| *to == addr).count()
    }
}
