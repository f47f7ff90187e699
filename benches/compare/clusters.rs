//! Starts a cluster of each library on loopback, and counts its traffic.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use peerlimit::{Limiter, Quota};
use rateguard::{Guard, Transport};
use tokio::net::UdpSocket;

pub const NODES: usize = 5;
const JOIN_DEADLINE: Duration = Duration::from_secs(30);

/// Datagrams and stream frames that were sent, and their bytes without UDP, TCP and IP headers.
#[derive(Clone, Copy, Default)]
pub struct Traffic {
    pub frames: u64,
    pub bytes: u64,
}

/// The traffic of each cluster since its start.
pub struct Totals {
    pub peerlimit: Traffic,
    pub rateguard: Traffic,
}

pub struct Clusters {
    pub peerlimit: Vec<Limiter>,
    pub rateguard: Vec<Guard>,
    rateguard_traffic: Arc<Mutex<Traffic>>,
}

impl Clusters {
    /// Starts both clusters, and waits until every node sees all of its peers.
    pub async fn start(quota: Quota) -> Self {
        let any_port = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let number = |number| u32::try_from(number).expect("within rateguard's bounds");
        let mut clusters = Self { peerlimit: Vec::new(), rateguard: Vec::new(), rateguard_traffic: Arc::default() };
        let mut seeds = Vec::new();
        for _ in 0..NODES {
            let peers: Vec<SocketAddr> = clusters.peerlimit.iter().filter_map(Limiter::local_addr).collect();
            let limiter = Limiter::builder(quota).bind(any_port).discover(peers).start().await;
            clusters.peerlimit.push(limiter.expect("a node on loopback"));

            let socket = UdpSocket::bind(any_port).await.expect("a socket on loopback");
            let addr = socket.local_addr().expect("a bound socket").to_string();
            let builder = Guard::builder().bind(&addr).seeds(&seeds);
            let builder = builder.limit(number(quota.count())).burst(number(quota.burst_size()));
            let guard = builder.spawn_on(CountingSocket { socket, sent: Arc::clone(&clusters.rateguard_traffic) });
            clusters.rateguard.push(guard.expect("valid settings"));
            seeds.push(addr);
        }
        let deadline = Instant::now() + JOIN_DEADLINE;
        while !clusters.is_complete() {
            assert!(Instant::now() < deadline, "the nodes did not find each other");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        clusters
    }

    fn is_complete(&self) -> bool {
        self.peerlimit.iter().all(|node| node.is_ready() && node.members().len() == NODES)
            && self.rateguard.iter().all(|node| node.cluster_size() == NODES)
    }

    pub fn traffic(&self) -> Totals {
        let peerlimit = self.peerlimit.iter().map(Limiter::stats).fold(Traffic::default(), |sum, stats| Traffic {
            frames: sum.frames + stats.frames_out,
            bytes: sum.bytes + stats.bytes_out,
        });
        Totals { peerlimit, rateguard: *self.rateguard_traffic.lock() }
    }

    pub async fn close(self) {
        for node in self.peerlimit {
            node.close().await;
        }
        for node in self.rateguard {
            node.leave().await;
        }
    }
}

/// A UDP socket that counts what it sends, because rateguard's statistics do not include traffic.
struct CountingSocket {
    socket: UdpSocket,
    sent: Arc<Mutex<Traffic>>,
}

impl Transport for CountingSocket {
    async fn send_to(&self, bytes: &[u8], to: SocketAddr) -> io::Result<usize> {
        let length = self.socket.send_to(bytes, to).await?;
        let mut sent = self.sent.lock();
        sent.frames += 1;
        sent.bytes += length as u64;
        Ok(length)
    }

    async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        self.socket.recv_from(buffer).await
    }
}
