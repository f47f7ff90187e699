//! The simulated network: a relay in front of each node, which can delay and drop datagrams, and simulate a partition.
//!
//! Each node advertises its relay's address, so all its incoming traffic passes through the relay. To simulate a
//! partition, the relay must identify the sender. For a datagram, it uses the source address. A stream comes from an
//! ephemeral port, so the relay uses the run id in the stream's first frame. The relays learn each node's run id from
//! that node's datagrams.

use std::{
    collections::VecDeque,
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use peerlimit::gossip::wire::HEADER_LEN;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use serde::Serialize;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::{TcpListener, TcpStream, UdpSocket},
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout},
};

/// The position of the sender's run id in a frame; see `gossip::wire`.
const RUN_AT: std::ops::Range<usize> = 9..17;
/// Size of the length prefix of a frame in a stream.
const LENGTH_LEN: usize = 4;
/// Size of the receive buffer. It is larger than any datagram, so none is truncated.
const BUFFER: usize = 64 * 1024;
/// Maximum number of delayed datagrams at one relay. Further ones are lost.
const MAX_DELAYED: usize = 4096;
/// How long to wait for the first frame of a stream, which identifies the sender.
const FIRST_FRAME_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of open streams through one relay. A node needs only a few.
const MAX_STREAMS: usize = 64;
/// Maximum number of attempts to find a port that is free for both UDP and TCP.
const PORT_TRIES: u32 = 32;
/// Pause after an error from `recv_from` or `accept`, because the next call is likely to fail too.
const PAUSE: Duration = Duration::from_millis(100);

/// One side of a partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) enum Side {
    #[default]
    A,
    B,
}

/// Counts of the datagrams of all nodes since the start.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Datagrams {
    pub(crate) delivered: u64,
    /// Datagrams dropped by simulated packet loss, a full queue or a send error.
    pub(crate) lost: u64,
    /// Datagrams dropped because of the partition.
    pub(crate) cut: u64,
}

/// A handle to the network. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Network(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    map: watch::Sender<Map>,
    delivered: AtomicU64,
    lost: AtomicU64,
    cut: AtomicU64,
}

#[derive(Debug, Default)]
struct Map {
    /// The share of datagrams that are lost, from 0 to 1.
    loss: f64,
    /// The one-way network delay, for both datagrams and streams.
    delay: Duration,
    is_cut: bool,
    hosts: Vec<Host>,
}

/// What the simulated network knows about one node.
#[derive(Debug, Default)]
struct Host {
    side: Side,
    /// The address to which the node is bound; `None` while it is down.
    bound: Option<SocketAddr>,
    /// The run id of the node; `None` until the node has sent a datagram.
    run: Option<[u8; 8]>,
}

impl Map {
    fn may_pass(&self, from: usize, to: usize) -> bool {
        !self.is_cut || self.hosts[from].side == self.hosts[to].side
    }

    fn host_at(&self, addr: SocketAddr) -> Option<usize> {
        self.hosts.iter().position(|host| host.bound == Some(addr))
    }
}

impl Network {
    pub(crate) fn new() -> Self {
        let (map, _) = watch::channel(Map::default());
        Self(Arc::new(Shared { map, delivered: AtomicU64::new(0), lost: AtomicU64::new(0), cut: AtomicU64::new(0) }))
    }

    /// Adds a host for a new node, starts its relay, and returns the relay's address. During a partition, the host
    /// joins the smaller side.
    pub(crate) async fn add_host(&self, relays: &mut JoinSet<()>) -> io::Result<SocketAddr> {
        let (udp, tcp) = bind().await?;
        let addr = tcp.local_addr()?;
        let mut host = 0;
        self.0.map.send_modify(|map| {
            host = map.hosts.len();
            let on_b = map.hosts.iter().filter(|host| host.side == Side::B).count();
            let side = if map.is_cut && on_b * 2 <= host { Side::B } else { Side::A };
            map.hosts.push(Host { side, bound: None, run: None });
        });
        relays.spawn(self.clone().relay_datagrams(host, udp));
        relays.spawn(self.clone().relay_streams(host, tcp));
        Ok(addr)
    }

    /// Records the address that a node listens on; `None` marks the node as down.
    pub(crate) fn set_host(&self, host: usize, bound: Option<SocketAddr>) {
        self.0.map.send_modify(|map| {
            let host = &mut map.hosts[host];
            (host.bound, host.run) = (bound, None);
        });
    }

    pub(crate) fn set_loss(&self, percent: u8) {
        self.0.map.send_modify(|map| map.loss = f64::from(percent) / 100.0);
    }

    pub(crate) fn set_delay(&self, delay: Duration) {
        self.0.map.send_modify(|map| map.delay = delay);
    }

    fn delay(&self) -> Duration {
        self.0.map.borrow().delay
    }

    /// Partitions the network into two halves, or heals the partition.
    pub(crate) fn set_cut(&self, cut: bool) {
        self.0.map.send_modify(|map| {
            map.is_cut = cut;
            let half = map.hosts.len().div_ceil(2);
            for (index, host) in map.hosts.iter_mut().enumerate() {
                host.side = if cut && index >= half { Side::B } else { Side::A };
            }
        });
    }

    pub(crate) fn is_cut(&self) -> bool {
        self.0.map.borrow().is_cut
    }

    pub(crate) fn side(&self, host: usize) -> Side {
        self.0.map.borrow().hosts[host].side
    }

    pub(crate) fn datagrams(&self) -> Datagrams {
        let Shared { delivered, lost, cut, .. } = &*self.0;
        Datagrams { delivered: delivered.load(Relaxed), lost: lost.load(Relaxed), cut: cut.load(Relaxed) }
    }

    async fn relay_datagrams(self, to: usize, socket: UdpSocket) {
        let mut rng = StdRng::seed_from_u64(to as u64);
        let mut buffer = vec![0; BUFFER];
        // The queue of delayed datagrams, as (delivery time, destination, payload).
        let mut delayed: VecDeque<(Instant, SocketAddr, Vec<u8>)> = VecDeque::new();
        loop {
            while let Some((arrival, target, bytes)) = delayed.front()
                && *arrival <= Instant::now()
            {
                match socket.send_to(bytes, *target).await {
                    Ok(_) => self.0.delivered.fetch_add(1, Relaxed),
                    Err(_) => self.0.lost.fetch_add(1, Relaxed),
                };
                delayed.pop_front();
            }
            let next = delayed.front().map(|(arrival, ..)| *arrival);
            let received = tokio::select! {
                received = socket.recv_from(&mut buffer) => received,
                () = sleep_until(next.unwrap_or_else(Instant::now)), if next.is_some() => continue,
            };
            match received {
                Ok((length, source)) => {
                    let bytes = &buffer[..length];
                    let Some(target) = self.pass_datagram(bytes, source, to, &mut rng) else { continue };
                    if delayed.len() < MAX_DELAYED {
                        delayed.push_back((Instant::now() + self.delay(), target, bytes.to_vec()));
                    } else {
                        self.0.lost.fetch_add(1, Relaxed);
                    }
                }
                Err(error) => {
                    tracing::debug!(%error, "relay cannot receive a datagram");
                    sleep(PAUSE).await;
                }
            }
        }
    }

    /// Returns the address to which a datagram is forwarded, or `None` if it is dropped. Datagrams to a node that is
    /// down are always dropped.
    fn pass_datagram(&self, bytes: &[u8], source: SocketAddr, to: usize, rng: &mut StdRng) -> Option<SocketAddr> {
        let (from, may_pass, loss, target) = {
            let map = self.0.map.borrow();
            // Drop datagrams from unknown addresses, such as those of a killed node or of another program.
            let from = map.host_at(source)?;
            (from, map.may_pass(from, to), map.loss, map.hosts[to].bound)
        };
        self.learn_run(from, bytes);
        if !may_pass {
            self.0.cut.fetch_add(1, Relaxed);
            return None;
        }
        if rng.random_bool(loss) {
            self.0.lost.fetch_add(1, Relaxed);
            return None;
        }
        target
    }

    fn learn_run(&self, host: usize, frame: &[u8]) {
        let run = frame.get(RUN_AT).and_then(|bytes| bytes.try_into().ok());
        if self.0.map.borrow().hosts[host].run != run {
            self.0.map.send_modify(|map| map.hosts[host].run = run);
        }
    }

    async fn relay_streams(self, to: usize, listener: TcpListener) {
        // When this task ends, dropping the set closes all streams.
        let mut streams = JoinSet::new();
        loop {
            let accepted = listener.accept().await;
            while streams.try_join_next().is_some() {}
            match accepted {
                Ok((near, _)) if streams.len() < MAX_STREAMS => {
                    let network = self.clone();
                    streams.spawn(async move {
                        if let Err(error) = network.relay_stream(to, near).await {
                            tracing::debug!(%error, "relayed stream ended");
                        }
                    });
                }
                Ok(_) => tracing::debug!("refusing a stream; too many are open"),
                Err(error) => {
                    tracing::debug!(%error, "relay cannot accept a stream");
                    sleep(PAUSE).await;
                }
            }
        }
    }

    /// Relays a stream until it ends, or until a partition separates its two nodes.
    async fn relay_stream(&self, to: usize, mut near: TcpStream) -> io::Result<()> {
        let mut first = [0; LENGTH_LEN + HEADER_LEN];
        timeout(FIRST_FRAME_TIMEOUT, near.read_exact(&mut first)).await??;
        let run = first[LENGTH_LEN..].get(RUN_AT).and_then(|bytes| bytes.try_into().ok());
        let mut changes = self.0.map.subscribe();
        let (from, bound) = {
            let map = changes.borrow_and_update();
            let from = map.hosts.iter().position(|host| host.run.is_some() && host.run == run);
            let (Some(from), Some(bound)) = (from, map.hosts[to].bound) else { return Ok(()) };
            if !map.may_pass(from, to) {
                return Ok(());
            }
            (from, bound)
        };
        sleep(self.delay()).await;
        let mut far = TcpStream::connect(bound).await?;
        near.set_nodelay(true)?;
        far.set_nodelay(true)?;
        far.write_all(&first).await?;
        let ((near_in, near_out), (far_in, far_out)) = (near.split(), far.split());
        let copies = async { tokio::try_join!(self.copy(near_in, far_out), self.copy(far_in, near_out)) };
        tokio::select! {
            copied = copies => copied.map(|_| ()),
            _ = changes.wait_for(|map| !map.may_pass(from, to)) => Ok(()),
        }
    }

    /// Forwards one direction of a stream until it ends, adding the network delay to each chunk.
    async fn copy(&self, mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
        let mut buffer = vec![0; BUFFER];
        loop {
            let length = from.read(&mut buffer).await?;
            sleep(self.delay()).await;
            if length == 0 {
                return to.shutdown().await;
            }
            to.write_all(&buffer[..length]).await?;
        }
    }
}

/// Binds a loopback port that is free for both UDP and TCP.
async fn bind() -> io::Result<(UdpSocket, TcpListener)> {
    let mut tries = PORT_TRIES;
    loop {
        tries -= 1;
        let tcp = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        match UdpSocket::bind(tcp.local_addr()?).await {
            Ok(udp) => return Ok((udp, tcp)),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && tries > 0 => {}
            Err(error) => return Err(error),
        }
    }
}
