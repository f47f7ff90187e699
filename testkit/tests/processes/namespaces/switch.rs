//! The network of a cluster of pods: a switch that connects any number of hosts, and a DNS server.

#![allow(dead_code, reason = "each test target uses only some of these items")]

use std::{
    net::{IpAddr, SocketAddr, TcpListener, UdpSocket},
    process::Command,
    sync::atomic::{AtomicU32, Ordering},
};

use peerlimit_testkit::{dns_server::DnsServer, wait::eventually};
use tokio::runtime::Runtime;

use super::host::{CABLE, Host, new_name, run};

/// The bridge device that connects the hosts, in the namespace of the switch.
const BRIDGE: &str = "bridge";
/// The addresses of the switch, where the DNS server listens.
const DNS: [&str; 2] = ["10.78.0.1", "fd00:78::1"];
const DNS_PORT: u16 = 53;

/// A virtual network switch. Drop its hosts before you drop the switch.
pub(crate) struct Switch {
    host: Host,
    /// Number of hosts connected so far, used to give each port a unique name.
    plugged: AtomicU32,
}

/// The address families of a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Families {
    V4,
    V6,
    Both,
}

impl Families {
    /// Returns the addresses of host `number`, with the prefix lengths of their networks.
    pub(crate) fn addrs(self, number: u8) -> Vec<(IpAddr, u8)> {
        let v4 = (IpAddr::from([10, 78, 1, number]), 16);
        let v6 = (IpAddr::from([0xfd00, 0x78, 0, 0, 0, 0, 1, u16::from(number)]), 64);
        match self {
            Self::V4 => vec![v4],
            Self::V6 => vec![v6],
            Self::Both => vec![v4, v6],
        }
    }
}

impl Switch {
    /// Creates a switch without hosts.
    ///
    /// # Errors
    ///
    /// Returns an error if this machine does not support network namespaces.
    pub(crate) fn start() -> Result<Self, String> {
        let host = Host::create(format!("{}-switch", new_name()), DNS[0])?;
        host.run(["ip", "link", "add", BRIDGE, "type", "bridge"])?;
        host.run(["ip", "addr", "add", &format!("{}/16", DNS[0]), "dev", BRIDGE])?;
        host.run(["ip", "addr", "add", &format!("{}/64", DNS[1]), "dev", BRIDGE, "nodad"])?;
        host.run(["ip", "link", "set", BRIDGE, "up"])?;
        Ok(Self { host, plugged: AtomicU32::new(0) })
    }

    /// Creates a host and connects it. The IP addresses of the host end with `number`, which must be at least 1.
    ///
    /// The number can be reused once the host is dropped. It also determines the MAC address, so the other hosts' ARP
    /// caches stay valid.
    ///
    /// # Errors
    ///
    /// Returns an error if a command fails on this machine.
    pub(crate) fn plug(&self, number: u8, families: Families) -> Result<Host, String> {
        let port = format!("port{}", self.plugged.fetch_add(1, Ordering::Relaxed));
        let addrs = families.addrs(number);
        let mut host = Host::create(format!("{}-pod", new_name()), &addrs[0].0.to_string())?;
        let mac = format!("02:00:00:00:00:{number:02x}");
        let mut cable = Command::new("ip");
        cable.args(["link", "add", CABLE, "address", &mac, "netns", host.namespace(), "type", "veth"]);
        run(cable.args(["peer", "name", &port, "netns", self.host.namespace()]))?;
        self.host.run(["ip", "link", "set", &port, "master", BRIDGE, "up"])?;
        for (addr, prefix) in &addrs {
            let addr = format!("{addr}/{prefix}");
            // `nodad` skips duplicate address detection, which blocks a new IPv6 address for one second.
            let at_once: &[_] = if addr.contains(':') { &["nodad"] } else { &[] };
            let words = ["ip", "addr", "add", &addr, "dev", CABLE];
            host.run(words.into_iter().chain(at_once.iter().copied()))?;
        }
        host.run(["ip", "link", "set", CABLE, "up"])?;
        host.run(["ip", "link", "set", "lo", "up"])?;
        // The kernel drops packets until it has noticed that both ends of the cable are up. Wait for this, as
        // Kubernetes does before it starts a pod.
        wait_until_up(&host, CABLE);
        wait_until_up(&self.host, &port);
        host.set_dns_server(DNS[usize::from(families == Families::V6)].parse().expect("an address"))?;
        Ok(host)
    }

    /// Makes the switch the default gateway of `host`, for the address families in `families`.
    ///
    /// # Errors
    ///
    /// Returns an error if a command fails on this machine.
    pub(crate) fn route(&self, host: &Host, families: Families) -> Result<(), String> {
        let gateways = match families {
            Families::V4 => &DNS[..1],
            Families::V6 => &DNS[1..],
            Families::Both => &DNS[..],
        };
        gateways.iter().try_for_each(|gateway| host.run(["ip", "route", "add", "default", "via", gateway]).map(drop))
    }

    /// Like [`Host::inside`], but in the namespace of the switch. All hosts can be reached from there.
    pub(crate) fn inside<T: Send>(&self, action: impl FnOnce() -> T + Send) -> T {
        self.host.inside(action)
    }

    /// Starts a DNS server for the hosts. Its tasks run on `runtime`. The server listens on IPv6 if the hosts have no
    /// IPv4 addresses.
    pub(crate) fn dns(&self, runtime: &Runtime, families: Families) -> DnsServer {
        let ip: IpAddr = DNS[usize::from(families == Families::V6)].parse().expect("an address");
        let addr = SocketAddr::new(ip, DNS_PORT);
        let (udp, tcp) = self.host.inside(|| (UdpSocket::bind(addr).unwrap(), TcpListener::bind(addr).unwrap()));
        udp.set_nonblocking(true).unwrap();
        tcp.set_nonblocking(true).unwrap();
        let _inside = runtime.enter();
        DnsServer::serve(udp.try_into().unwrap(), tcp.try_into().unwrap())
    }
}

/// Waits until a network device is up.
fn wait_until_up(host: &Host, device: &str) {
    let link = ["ip", "-brief", "link", "show", "dev", device];
    eventually(&format!("{device} is up"), || host.run(link).is_ok_and(|output| output.contains(" UP ")));
}
