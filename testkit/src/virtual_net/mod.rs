//! Whole limiters on a network in memory. Under tokio's paused clock, a seed determines each byte and each answer.
//!
//! A test has `#[tokio::test(start_paused = true)]`. It can call a limiter directly, or through [`Process::spawn`] if a
//! pause or a kill must also hit the caller.

mod clocks;
mod connection;
mod process;
mod shortcuts;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv4Addr, SocketAddr},
    ops::RangeInclusive,
    sync::{Arc, Mutex, MutexGuard, Weak},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use peerlimit::{Builder, Clock, Limiter};
use rand::{RngExt as _, SeedableRng as _, rngs::Xoshiro256PlusPlus};
use tokio::time::{Instant, sleep};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::wait_async::eventually;

pub use clocks::{IN_1970, Machine};
pub use connection::TcpFault;
pub use process::{Process, despite_pauses};
pub use shortcuts::{DELIVERY_TIME, TIMEOUT, delivered, lone_node, network, ready_nodes, start_date};

use process::Port;

/// Each run begins at midnight UTC on 15 January 2027.
const DATE: Duration = Duration::from_secs(1_799_971_200);
/// How long a flapping link works.
pub const BETWEEN_CUTS: Duration = Duration::from_millis(500);

#[derive(Clone)]
pub struct Network(Arc<Mutex<State>>);

/// A datagram on its way.
#[derive(Clone, Debug)]
pub struct Datagram {
    pub from: SocketAddr,
    pub to: SocketAddr,
    pub payload: Vec<u8>,
    /// `None` if the datagram gets lost.
    pub delay: Option<Duration>,
}

/// The datagrams of a group of hosts that a cut drops. A connection stalls in each case, since it needs both ways.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    Both,
    Outgoing,
    Incoming,
}

impl Direction {
    pub const ALL: [Self; 3] = [Self::Both, Self::Outgoing, Self::Incoming];
}

struct Partition {
    side: BTreeSet<SocketAddr>,
    direction: Direction,
    since: Instant,
}

type Interceptor = Box<dyn FnMut(&mut Datagram) + Send>;

struct State {
    random: Xoshiro256PlusPlus,
    clock: Clock,
    hosts: u32,
    ports: BTreeMap<SocketAddr, Weak<Port>>,
    delay_millis: RangeInclusive<u64>,
    loss: f64,
    partition: Option<Partition>,
    vanished: BTreeMap<SocketAddr, Instant>,
    tcp_faults: BTreeMap<SocketAddr, TcpFault>,
    interceptor: Option<Interceptor>,
    fingerprint: u64,
}

impl Network {
    /// Creates a network without loss, on which each way takes one or two milliseconds.
    pub fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(State {
            random: Xoshiro256PlusPlus::seed_from_u64(seed),
            clock: Clock::tokio(UNIX_EPOCH + DATE),
            hosts: 0,
            ports: BTreeMap::new(),
            delay_millis: 1..=2,
            loss: 0.0,
            partition: None,
            vanished: BTreeMap::new(),
            tcp_faults: BTreeMap::new(),
            interceptor: None,
            fingerprint: 0,
        })))
    }

    /// Creates a process on a new host.
    pub fn process(&self) -> Process {
        self.state().hosts += 1;
        // For any other than a loopback address, a node would ask the real system whether it has that address.
        let ip = Ipv4Addr::from_bits(Ipv4Addr::LOCALHOST.to_bits() + self.state().hosts);
        Process::new(self, (ip, 7_946).into())
    }

    /// Starts a node on a new host.
    pub async fn start(&self, builder: Builder) -> (Limiter, Process) {
        let process = self.process();
        (process.start(builder).await, process)
    }

    /// Starts `N` nodes, and waits until all are ready and know each other.
    pub async fn cluster<const N: usize>(&self, builder: impl Fn() -> Builder) -> ([Limiter; N], [Process; N]) {
        let processes = [(); N].map(|()| self.process());
        let mut nodes = Vec::new();
        for process in &processes {
            let earlier: Vec<_> = nodes.iter().filter_map(Limiter::local_addr).collect();
            nodes.push(process.start(builder().discover(earlier)).await);
        }
        eventually("all nodes are ready", || nodes.iter().all(|node| node.is_ready() && node.members().len() == N))
            .await;
        (nodes.try_into().expect("one node for each process"), processes)
    }

    /// Sets the delay of one way. Each datagram draws its own, so a range reorders them.
    pub fn set_delay_millis(&self, delay: RangeInclusive<u64>) {
        self.state().delay_millis = delay;
    }

    /// Sets the probability that a datagram gets lost.
    pub fn set_loss(&self, loss: f64) {
        self.state().loss = loss;
    }

    /// Cuts these hosts off from all others, until [`heal`](Self::heal).
    pub fn partition(&self, side: &[&Process]) {
        self.cut(side, Direction::Both);
    }

    /// Like [`partition`](Self::partition), but in the given direction.
    pub fn cut(&self, side: &[&Process], direction: Direction) {
        let side = side.iter().map(|process| process.addr()).collect();
        self.state().partition = Some(Partition { side, direction, since: Instant::now() });
    }

    /// Cuts a host off for each of these times, which are [`BETWEEN_CUTS`] apart.
    pub async fn cut_for(&self, host: &Process, direction: Direction, times: &[Duration]) {
        for (number, time) in times.iter().enumerate() {
            if number > 0 {
                sleep(BETWEEN_CUTS).await;
            }
            self.cut(&[host], direction);
            sleep(*time).await;
            self.heal();
        }
    }

    pub fn heal(&self) {
        self.state().partition = None;
    }

    /// Disturbs the connections from and to a host, until [`repair_tcp`](Self::repair_tcp). Two disturbed hosts still
    /// reach each other, like those of a new subnet.
    pub fn disturb_tcp(&self, host: &Process, fault: TcpFault) {
        self.state().tcp_faults.insert(host.addr(), fault);
    }

    pub fn repair_tcp(&self, host: &Process) {
        self.state().tcp_faults.remove(&host.addr());
    }

    /// Lets a test read, delay or drop each datagram from now on. The function must not call the network.
    pub fn intercept(&self, interceptor: impl FnMut(&mut Datagram) + Send + 'static) {
        self.state().interceptor = Some(Box::new(interceptor));
    }

    /// Sends a datagram.
    pub fn send(&self, from: SocketAddr, to: SocketAddr, payload: &[u8]) {
        let mut datagram = Datagram { from, to, payload: payload.to_vec(), delay: Some(self.carry(payload)) };
        let mut state = self.state();
        let loss = state.loss;
        if state.random.random_bool(loss) || state.cut_since(from, to).is_some() {
            datagram.delay = None;
        }
        if let Some(interceptor) = &mut state.interceptor {
            interceptor(&mut datagram);
        }
        drop(state);
        // A node also sends its last datagrams while the runtime shuts down.
        let (Some(delay), Ok(runtime)) = (datagram.delay, tokio::runtime::Handle::try_current()) else { return };
        let network = self.clone();
        runtime.spawn(async move {
            sleep(delay).await;
            if let Some(port) = network.port(datagram.to) {
                port.deliver(datagram);
            }
        });
    }

    /// Returns the true time, which each host's wall clock shows unless a test sets it.
    pub fn date(&self) -> SystemTime {
        self.state().clock.wall()
    }

    /// Returns a hash of all bytes that were sent, and of their times.
    pub fn fingerprint(&self) -> u64 {
        self.state().fingerprint
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    /// Returns `None` if the port is closed.
    fn port(&self, addr: SocketAddr) -> Option<Arc<Port>> {
        self.state().ports.get(&addr)?.upgrade()
    }

    /// Records the bytes, and returns their delay.
    fn carry(&self, bytes: &[u8]) -> Duration {
        let state = &mut *self.state();
        state.fingerprint = xxh3_64_with_seed(bytes, state.fingerprint ^ state.clock.now().as_nanos());
        Duration::from_millis(state.random.random_range(state.delay_millis.clone()))
    }
}

impl State {
    /// Returns since when the packets of one host do not reach another.
    fn cut_since(&self, from: SocketAddr, to: SocketAddr) -> Option<Instant> {
        match &self.partition {
            Some(partition) if partition.drops(from, to) => Some(partition.since),
            _ => self.vanished.get(&from).or(self.vanished.get(&to)).copied(),
        }
    }
}

impl Partition {
    fn drops(&self, from: SocketAddr, to: SocketAddr) -> bool {
        match (self.side.contains(&from), self.side.contains(&to)) {
            (true, false) => self.direction != Direction::Incoming,
            (false, true) => self.direction != Direction::Outgoing,
            _ => false,
        }
    }
}
