//! Three Envoys under ten times the quota, each with its own server, of which one is killed and restarted.
//!
//! The servers are unoptimised builds, and the load lasts 20 s. One server is restarted five seconds after its kill.
//!
//! | limit | requests | quota | admitted | bound |
//! |---|--:|--:|--:|--:|
//! | 30 per second | 6,000 | 600 | 600 | 636 |
//! | 100 per day | 1,000 | 100 | 100 | 102 |
//!
//! The number of admitted requests varies between runs, but stays within the bound unless a busy host stalls requests.
//! The bound is the quota plus 2 %, plus the overshoot of each window if counts take 6 ms to reach the other servers.

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::{Ipv4Addr, SocketAddr, TcpStream},
    ops::Range,
    thread,
    time::Duration,
};

use socket2::{Domain, Socket, Type};

use super::{
    DAY,
    programs::{Kind, Port, Proxy, Service},
};
use crate::support::{Folder, Server, avoid_the_end_of, unix_time};

const NODES: u32 = 3;
const SECONDS: u32 = 20;
/// The seconds of the run in which the last server is down.
const OUTAGE: Range<u32> = 7..11;
/// `D` of docs/guarantees.md: a one-way delay of 1 ms, plus the default `push_gap`.
const DELAY: Duration = Duration::from_millis(6);
/// A request takes about 2 ms. One that takes this long shows that a process has waited for a core,
/// and has delayed its updates too.
const STALL: Duration = Duration::from_millis(10);

/// A client with its own address and limit. It sends ten times its quota.
struct Client {
    address: Ipv4Addr,
    unit: &'static str,
    quota: u32,
    /// The number of windows in the run.
    windows: u32,
    /// Connections to each Envoy.
    connections: u32,
}

const CLIENTS: [Client; 2] = [
    Client { address: Ipv4Addr::new(127, 0, 0, 2), unit: "second", quota: 30, windows: SECONDS, connections: 8 },
    // This client has spent its quota before the outage, so a restarted server that forgot the count would admit it.
    Client { address: Ipv4Addr::new(127, 0, 0, 3), unit: "day", quota: 100, windows: 1, connections: 2 },
];

/// One request. Times are relative to the start of the run.
struct Sample {
    node: u32,
    sent: Duration,
    answered: Duration,
    status: u16,
}

impl Client {
    /// Returns the requests per second at each Envoy.
    fn rate(&self) -> f64 {
        f64::from(10 * self.quota * self.windows) / f64::from(SECONDS * NODES)
    }

    /// Sends one connection's share of the requests, evenly spaced. Skips those that it is too late for.
    fn send(&self, proxy: SocketAddr, node: u32, connection: u32, start: Duration) -> Vec<Sample> {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket.bind(&SocketAddr::from((self.address, 0)).into()).unwrap();
        socket.connect(&proxy.into()).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        let mut stream = BufReader::new(TcpStream::from(socket));
        let gap = Duration::from_secs_f64(1.0 / (self.rate() * f64::from(NODES)));
        let slots = (connection * NODES + node..).step_by((self.connections * NODES) as usize);
        let mut samples = Vec::new();
        for due in slots.map(|slot| gap * slot).take_while(|due| due.as_secs() < SECONDS.into()) {
            let Some(wait) = (start + due).checked_sub(unix_time()) else { continue };
            thread::sleep(wait);
            let sent = unix_time().saturating_sub(start);
            let status = get(&mut stream);
            samples.push(Sample { node, sent, answered: unix_time().saturating_sub(start), status });
        }
        samples
    }

    fn check(&self, samples: &[Sample]) {
        let (mut total, mut stalled) = (0, 0);
        for window in 0..self.windows {
            let is_inside = |time: &Duration| time.as_secs() / u64::from(SECONDS / self.windows) == u64::from(window);
            let admitted = samples.iter().filter(|sample| sample.status == 200).map(|sample| sample.answered);
            let mut admitted: Vec<_> = admitted.filter(is_inside).collect();
            admitted.sort_unstable();
            total += admitted.len();
            // Tolerate one wrong admission for each request that was stalled when the quota ran out.
            if let Some([spent, excess @ ..]) = admitted.get(self.quota as usize - 1..) {
                let is_open = |sample: &&Sample| sample.sent <= *spent + DELAY && sample.answered + DELAY >= *spent;
                let slow = samples.iter().filter(is_open).filter(|sample| sample.answered - sample.sent > STALL);
                stalled += slow.count().min(excess.len());
            }
        }
        let quota = f64::from(self.quota * self.windows);
        let overshoot = f64::from((NODES - 1) * self.windows) * self.rate() * DELAY.as_secs_f64();
        let (unit, sent) = (self.unit, samples.len());
        let report = format!(
            "per {unit}: {sent} sent, {total} admitted; quota {quota}, overshoot {overshoot:.1}, {stalled} stalled"
        );
        println!("{report}");
        assert!(sent as f64 >= 3.0 * quota, "too little load; {report}");
        assert!(total as f64 >= 0.98 * quota, "{report}");
        assert!((total - stalled) as f64 <= 1.02 * quota + overshoot, "{report}");
    }
}

/// Sends a request on an open connection, and returns the status of the response.
fn get(stream: &mut BufReader<TcpStream>) -> u16 {
    stream.get_mut().write_all(b"GET / HTTP/1.1\r\nhost: app\r\n\r\n").unwrap();
    let head: Vec<_> = stream.by_ref().lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
    let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")).expect("no content-length");
    stream.read_exact(&mut vec![0; length.parse().unwrap()]).unwrap();
    head[0].split(' ').nth(1).unwrap().parse().unwrap()
}

#[test]
#[ignore = "needs envoy"]
fn three_envoys_share_a_quota_through_a_restart() {
    avoid_the_end_of(DAY);
    let rule = |Client { address, unit, quota, .. }| {
        format!(
            "- {{ key: masked_remote_address, value: {address}, rate_limit: {{ unit: {unit}, requests_per_unit: {quota} }} }}\n"
        )
    };
    let (folder, service) = (Folder::new(), Service::start());
    let rules = folder.write("rules.yaml", format!("domain: web\ndescriptors:\n{}", CLIENTS.map(rule).concat()));
    let ports: Vec<_> = (0..NODES).map(|_| (Port::reserve(), Port::reserve())).collect();
    let seed = ports[0].1.address().to_string();
    let start_server = |(grpc, gossip): &(Port, Port)| {
        Server::start(
            &rules,
            &["--grpc-port", &grpc.number(), "--gossip", &gossip.address().to_string(), "--peers", &seed],
        )
    };
    let mut servers: Vec<_> = ports.iter().map(start_server).collect();
    let envoys: Vec<_> = ports.iter().map(|(grpc, _)| Proxy::start(Kind::Envoy, grpc, &service)).collect();
    servers.iter().for_each(|server| server.wait_for_log("member up", NODES as usize - 1));

    let start = Duration::from_secs(unix_time().as_secs() + 2);
    let sleep_until = |at: f64| thread::sleep((start + Duration::from_secs_f64(at)).saturating_sub(unix_time()));
    let samples = thread::scope(|scope| {
        let senders = CLIENTS.each_ref().map(|client| {
            let connections = (0..NODES).flat_map(|node| (0..client.connections).map(move |number| (node, number)));
            let send = |(node, number)| {
                let envoy = envoys[node as usize].address();
                scope.spawn(move || client.send(envoy, node, number, start))
            };
            connections.map(send).collect::<Vec<_>>()
        });
        // Both happen when the window's quota is spent, so the new server must learn the count at once.
        sleep_until(f64::from(OUTAGE.start) - 0.5);
        drop(servers.pop());
        sleep_until(f64::from(OUTAGE.end) + 0.3);
        servers.push(start_server(ports.last().unwrap()));
        senders.map(|threads| threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect::<Vec<_>>())
    });

    for (client, samples) in CLIENTS.iter().zip(&samples) {
        client.check(samples);
    }
    let has = |node: u32, seconds: Range<u32>, status: u16| {
        let within = |sample: &Sample| seconds.contains(&(sample.sent.as_secs() as u32));
        samples[0].iter().any(|sample| sample.node == node && sample.status == status && within(sample))
    };
    assert!(has(0, OUTAGE, 200) && has(1, OUTAGE, 200), "the other servers admit requests during the outage");
    assert!(has(2, OUTAGE, 500), "the last server is down");
    assert!(has(2, OUTAGE.end..SECONDS, 200), "the restarted server admits requests");
}
