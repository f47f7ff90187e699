//! A faulty network between a client and its Redis. It has threads, so it adds no tasks to a test's runtime.

use std::{
    io::{Read as _, Write as _},
    net::{Shutdown, TcpListener, TcpStream},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
        mpsc,
    },
    thread,
    time::{Duration, Instant},
};

use peerlimit::stores::redis::Redis;
use peerlimit_testkit::{ports::free_port, servers::Server};

use crate::redis::{
    cluster,
    support::{self, Raw},
};

pub struct Network {
    pub port: u16,
    faults: Arc<Faults>,
}

#[derive(Default)]
struct Faults {
    /// All connections so far.
    clients: Mutex<Vec<TcpStream>>,
    /// The address to which new connections lead.
    target: Mutex<String>,
    round_trip: Mutex<Duration>,
    /// This many of the first connections lose all data.
    silent: AtomicUsize,
    cuts_at_refund: AtomicBool,
    holds_answers: AtomicBool,
    has_ended: AtomicBool,
}

#[derive(PartialEq)]
enum Direction {
    ToServer,
    ToClient,
}

impl Network {
    /// A new connection first takes two round trips, as with TCP and TLS.
    pub fn to(server: &Server, round_trip: Duration) -> Self {
        let network = Self { port: free_port(), faults: Arc::default() };
        network.set_round_trip(round_trip);
        let listener = TcpListener::bind(("127.0.0.1", network.port)).unwrap();
        let faults = Arc::clone(&network.faults);
        network.lead_to(server.addr());
        thread::spawn(move || {
            for (number, client) in listener.incoming().flatten().enumerate() {
                if faults.has_ended.load(SeqCst) {
                    return;
                }
                // Locked until the connection is listed, or a `cut` after `lead_to` could miss one to the former target.
                let addr = faults.target.lock().unwrap();
                let Ok(server) = TcpStream::connect(&*addr) else { continue };
                faults.clients.lock().unwrap().push(client.try_clone().unwrap());
                Arc::clone(&faults).forward(number, &client, &server, Direction::ToServer);
                Arc::clone(&faults).forward(number, &server, &client, Direction::ToClient);
            }
        });
        network
    }

    pub fn url(&self) -> String {
        format!("redis://127.0.0.1:{}/", self.port)
    }

    /// Leads new connections to another address, as a change in DNS does. The open connections stay.
    pub fn lead_to(&self, addr: String) {
        *self.faults.target.lock().unwrap() = addr;
    }

    pub fn set_round_trip(&self, round_trip: Duration) {
        *self.faults.round_trip.lock().unwrap() = round_trip;
    }

    /// Closes the open connections.
    pub fn cut(&self) {
        self.faults.cut();
    }

    /// Lets the open connections lose all data, as after the idle timeout of a gateway.
    pub fn silence(&self) {
        self.faults.silent.store(self.faults.clients.lock().unwrap().len(), SeqCst);
    }

    /// Lets calls reach Redis in time, but delays their answers until [`release_answers`](Self::release_answers).
    pub fn hold_answers(&self) {
        self.faults.holds_answers.store(true, SeqCst);
    }

    pub fn release_answers(&self) {
        self.faults.holds_answers.store(false, SeqCst);
    }

    /// Returns the number of connections so far.
    pub fn connections(&self) -> usize {
        self.faults.clients.lock().unwrap().len()
    }

    /// Lets the next refund reach Redis, but closes the connection before its answer.
    pub fn cut_at_refund(&self) {
        self.faults.cuts_at_refund.store(true, SeqCst);
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        self.faults.has_ended.store(true, SeqCst);
        self.release_answers();
        let _wakes_the_listener = TcpStream::connect(("127.0.0.1", self.port));
        self.cut();
    }
}

impl Faults {
    fn cut(&self) {
        for client in &*self.clients.lock().unwrap() {
            let _may_be_closed = client.shutdown(Shutdown::Both);
        }
    }

    fn round_trip(&self) -> Duration {
        *self.round_trip.lock().unwrap()
    }

    fn forward(self: Arc<Self>, number: usize, from: &TcpStream, to: &TcpStream, direction: Direction) {
        let [mut from, mut to] = [from, to].map(|stream| stream.try_clone().unwrap());
        let ready = Instant::now() + 2 * self.round_trip();
        let faults = Arc::clone(&self);
        let (queue, queued) = mpsc::channel();
        thread::spawn(move || {
            let mut buffer = [0; 16_384];
            while let Ok(length @ 1..) = from.read(&mut buffer) {
                let bytes = buffer[..length].to_vec();
                if bytes.windows(8).any(|part| part == b"\nrefund\r") && self.cuts_at_refund.swap(false, SeqCst) {
                    self.cut();
                }
                let due = Instant::now().max(ready) + self.round_trip() / 2;
                if number >= self.silent.load(SeqCst) && queue.send((due, bytes)).is_err() {
                    return;
                }
            }
        });
        thread::spawn(move || {
            to.set_nodelay(true)?;
            for (due, bytes) in queued {
                thread::sleep(due.saturating_duration_since(Instant::now()));
                while direction == Direction::ToClient && faults.holds_answers.load(SeqCst) {
                    thread::sleep(Duration::from_millis(1));
                }
                to.write_all(&bytes)?;
            }
            to.shutdown(Shutdown::Write)
        });
    }
}

/// Starts a cluster of one server, whose clients use the network.
pub async fn cluster_behind_a_network() -> (Server, Network, Redis) {
    let bus = free_port().to_string();
    let server = support::start_with(&[
        "--cluster-enabled",
        "yes",
        "--cluster-port",
        &bus,
        "--cluster-announce-ip",
        "127.0.0.1",
    ]);
    let network = Network::to(&server, Duration::ZERO);
    let mut raw = Raw::connect(&server).await;
    let _ok: String = raw.ask(&format!("CONFIG SET cluster-announce-port {}", network.port)).await;
    cluster::assign_all_slots(&mut raw).await;
    let redis = support::with_long_timeouts(Redis::cluster([network.url()])).build().unwrap();
    (server, network, redis)
}
