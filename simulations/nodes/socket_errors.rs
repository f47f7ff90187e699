//! The log names the error of a host that refuses a node's sockets, and no error that a peer or a burst causes.

use std::{
    io,
    net::SocketAddr,
    sync::{Arc, Mutex, mpsc},
    task::{Context, Poll},
    time::Duration,
};

use peerlimit::{
    Clock, Limiter, Quota,
    host::{Connecting, Connection, Endpoint, Host, Readiness},
};
use peerlimit_testkit::{
    log::Log,
    virtual_net::{Network, Process, network},
};
use tokio::time::sleep;

const WARNING: &str = "the host refuses the node's sockets";
const END: &str = "the host has refused no socket for a minute";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Call {
    Send,
    Connect,
    Accept,
}

/// The call that fails at present, with its error number.
#[derive(Clone, Debug, Default)]
struct Fault(Arc<Mutex<Option<(Call, i32)>>>);

impl Fault {
    fn check(&self, call: Call) -> io::Result<()> {
        match *self.0.lock().unwrap() {
            Some((failing, code)) if failing == call => Err(io::Error::from_raw_os_error(code)),
            _ => Ok(()),
        }
    }

    async fn last_for(&self, call: Call, code: i32, millis: u64) {
        *self.0.lock().unwrap() = Some((call, code));
        sleep(Duration::from_millis(millis)).await;
        *self.0.lock().unwrap() = None;
    }
}

/// A process or its port, with a fault.
#[derive(Debug)]
struct Faulty<T>(T, Fault);

impl Host for Faulty<Process> {
    fn bind(&self, addr: SocketAddr) -> io::Result<(Arc<dyn Endpoint>, SocketAddr)> {
        let (endpoint, local) = self.0.bind(addr)?;
        Ok((Arc::new(Faulty(endpoint, self.1.clone())), local))
    }

    fn connect(&self, to: SocketAddr) -> Connecting {
        match self.1.check(Call::Connect) {
            Ok(()) => self.0.connect(to),
            Err(error) => Box::pin(async { Err(error) }),
        }
    }

    fn clock(&self) -> Clock {
        self.0.clock()
    }

    fn wall_millis(&self) -> u64 {
        self.0.wall_millis()
    }

    fn random_u64(&self) -> io::Result<u64> {
        self.0.random_u64()
    }

    fn unguessable_u64(&self) -> u64 {
        self.0.unguessable_u64()
    }

    fn every(&self, period: Duration, stop: mpsc::Receiver<()>, work: Box<dyn FnMut() + Send>) -> io::Result<()> {
        self.0.every(period, stop, work)
    }

    fn poll_running(&self, context: &mut Context<'_>) -> Poll<()> {
        self.0.poll_running(context)
    }
}

impl Endpoint for Faulty<Arc<dyn Endpoint>> {
    fn send_to(&self, payload: &[u8], to: SocketAddr) -> io::Result<usize> {
        self.1.check(Call::Send).and_then(|()| self.0.send_to(payload, to))
    }

    fn poll_readable(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.poll_readable(context)
    }

    fn receive(&self, buffer: &mut [u8], readiness: Readiness) -> io::Result<(usize, SocketAddr)> {
        self.0.receive(buffer, readiness)
    }

    fn poll_accept(&self, context: &mut Context<'_>) -> Poll<io::Result<Box<dyn Connection>>> {
        self.1.check(Call::Accept)?;
        self.0.poll_accept(context)
    }
}

/// Starts `N` nodes that share one fault.
async fn faulty_nodes<const N: usize>(network: &Network) -> (Vec<Limiter>, Fault) {
    let (mut nodes, fault) = (Vec::new(), Fault::default());
    for _ in 0..N {
        let peers: Vec<_> = nodes.iter().filter_map(Limiter::local_addr).collect();
        let host = Arc::new(Faulty(network.process(), fault.clone()));
        nodes.push(Limiter::builder(Quota::per_day(10)).discover(peers).start_on_host(host).await.unwrap());
    }
    sleep(Duration::from_secs(2)).await;
    (nodes, fault)
}

#[tokio::test(start_paused = true)]
async fn each_node_logs_when_its_host_begins_and_ceases_to_refuse_sockets() {
    for (call, code, remedy) in [
        (Call::Accept, libc::EMFILE, "open files"),
        (Call::Connect, libc::ENFILE, "open files"),
        (Call::Connect, libc::EADDRNOTAVAIL, "local ports"),
        (Call::Connect, libc::ENOBUFS, "memory"),
        (Call::Send, libc::EPERM, "conntrack"),
        (Call::Send, libc::ENOBUFS, "memory"),
    ] {
        let log = Log::default();
        let _capture = log.capture_thread();
        let (_nodes, fault) = faulty_nodes::<2>(&network()).await;
        let error = io::Error::from_raw_os_error(code).to_string();
        for _outage in 0..2 {
            fault.last_for(call, code, 8_000).await;
            let text = log.take();
            let warnings: Vec<_> = text.lines().filter(|line| line.contains(WARNING)).collect();
            assert_eq!(warnings.len(), 2, "{call:?}: {error}\n{text}");
            assert!(warnings.iter().all(|line| line.contains(&error) && line.contains(remedy)), "{text}");
            sleep(Duration::from_secs(62)).await;
            assert_eq!(log.take().matches(END).count(), 2, "{call:?}: {error}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn errors_that_a_peer_causes_are_not_blamed_on_the_host() {
    let log = Log::default();
    let _capture = log.capture_thread();
    let (_nodes, fault) = faulty_nodes::<2>(&network()).await;
    // A route that discards the traffic for a deleted pod causes `EINVAL`.
    let of_routes = [libc::EHOSTUNREACH, libc::EHOSTDOWN, libc::ENETUNREACH, libc::EINVAL];
    for code in of_routes.into_iter().chain([libc::ECONNREFUSED, libc::ECONNRESET, libc::ECONNABORTED, libc::ETIMEDOUT])
    {
        for call in [Call::Connect, Call::Accept, Call::Send] {
            fault.last_for(call, code, 2_000).await;
        }
    }
    // Discovery lists an address of a family that the host lacks.
    fault.last_for(Call::Send, libc::EADDRNOTAVAIL, 2_000).await;
    assert!(!log.text().contains(WARNING), "{}", log.text());
}

#[tokio::test(start_paused = true)]
async fn short_bursts_that_fill_the_queue_of_an_interface_cause_no_warning() {
    let log = Log::default();
    let _capture = log.capture_thread();
    let (nodes, fault) = faulty_nodes::<2>(&network()).await;
    for burst in 0..20_u8 {
        assert!(nodes[0].check_n([burst], 10).allowed);
        fault.last_for(Call::Send, libc::ENOBUFS, 300).await;
        sleep(Duration::from_secs(3)).await;
    }
    sleep(Duration::from_secs(62)).await;
    assert!(nodes[0].stats().send_errors >= 20);
    assert!(!log.text().contains(WARNING) && !log.text().contains(END), "{}", log.text());
}
