//! The soak test's cluster, in which nodes are constantly replaced.

use std::{
    net::{SocketAddr, TcpListener, UdpSocket},
    sync::{
        PoisonError, RwLock, RwLockReadGuard,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    thread,
    time::Duration,
};

use peerlimit::{Limiter, Quota, StaticDiscoverer};
use peerlimit_testkit::{process::own_address, wait::eventually};
use rand::{RngExt, SeedableRng, rngs::Xoshiro256PlusPlus};
use tokio::runtime::{Builder, Runtime};

pub(crate) const NODES: usize = 10;
/// Number of nodes that are never replaced. They live long enough to reveal leaked state about former members.
const PERMANENT: usize = 2;
/// How long the test waits before it replaces the next node.
const PAUSE: Duration = Duration::from_millis(500);
const THREADS: usize = 2;

const QUOTA: Quota = Quota::per_second(100).burst(50);
/// Each node's memory limit, small enough that the flood of keys keeps the node at this limit.
pub(crate) const MAX_MEMORY: usize = 3 << 20;
const KEY_TTL: Duration = Duration::from_secs(2);

/// The nodes, on loopback.
pub(crate) struct Fleet {
    runtime: Runtime,
    /// The running nodes. The permanent ones come first.
    nodes: RwLock<Vec<Limiter>>,
    started: AtomicUsize,
}

impl Fleet {
    /// Starts all nodes, without waiting until they see each other.
    pub(crate) fn start() -> Self {
        let runtime = Builder::new_multi_thread().worker_threads(THREADS).enable_all().build().unwrap();
        let fleet = Self { runtime, nodes: RwLock::default(), started: AtomicUsize::new(0) };
        for _ in 0..NODES {
            fleet.start_node(own_address());
        }
        fleet
    }

    /// Returns the running nodes.
    pub(crate) fn nodes(&self) -> RwLockReadGuard<'_, Vec<Limiter>> {
        self.nodes.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Blocks the threads that run the gossip. The nodes keep deciding.
    pub(crate) fn stall(&self, time: Duration) {
        for _ in 0..THREADS {
            self.runtime.spawn(async move { thread::sleep(time) });
        }
    }

    /// Closes the node that was started last.
    pub(crate) fn close_newest(&self) {
        let newest = self.nodes.write().unwrap_or_else(PoisonError::into_inner).pop().expect("a running node");
        self.runtime.block_on(newest.close());
    }

    /// Starts a node whose list of peers contains all running nodes.
    pub(crate) fn start_node(&self, bind: SocketAddr) {
        let number = self.started.fetch_add(1, Ordering::Relaxed);
        let peers: Vec<_> = self.nodes().iter().filter_map(Limiter::local_addr).map(|addr| addr.to_string()).collect();
        let builder = Limiter::builder(QUOTA)
            .node(format!("node-{number}"))
            .bind(bind)
            .discover(StaticDiscoverer::new(peers))
            .discover_interval(Duration::from_millis(500))
            .probe_interval(Duration::from_millis(300))
            .suspicion_timeout(Duration::from_millis(600))
            .key_ttl(KEY_TTL)
            .max_memory(MAX_MEMORY);
        let node = self.runtime.block_on(builder.start()).unwrap();
        self.nodes.write().unwrap_or_else(PoisonError::into_inner).push(node);
    }

    /// Keeps replacing nodes until the flag is cleared. Returns how many were replaced.
    pub(crate) fn churn(&self, on: &AtomicBool, seed: u64) -> usize {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let mut replaced = 0;
        while on.load(Ordering::Relaxed) {
            thread::sleep(PAUSE);
            self.replace(&mut rng);
            replaced += 1;
        }
        replaced
    }

    /// Stops a random node, with or without a leave message. Then starts a new node, either on the same port or on
    /// another one.
    fn replace(&self, rng: &mut Xoshiro256PlusPlus) {
        let index = rng.random_range(PERMANENT..NODES);
        let stopped = self.nodes.write().unwrap_or_else(PoisonError::into_inner).remove(index);
        let addr = stopped.local_addr().expect("a node on the network");
        if rng.random() {
            self.runtime.block_on(stopped.close());
        } else {
            stopped.simulate_crash();
        }
        drop(stopped);
        if rng.random() {
            // A dropped limiter needs a moment to close its port.
            eventually("the port is free", || TcpListener::bind(addr).is_ok() && UdpSocket::bind(addr).is_ok());
            self.start_node(addr);
        } else {
            self.start_node(own_address());
        }
    }
}
