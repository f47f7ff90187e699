//! The addresses of this host: which one to advertise, and which discovered ones are the node's own.

use std::{
    fmt, fs, io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
};

use super::Sockets;

/// A range of IP addresses, such as `10.0.0.0/8`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Network {
    ip: IpAddr,
    /// The length of the prefix, at most that of `ip`.
    prefix: u32,
}

impl Network {
    /// Parses CIDR notation. The bits after the prefix are ignored.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (ip, prefix) = text.split_once('/')?;
        let ip: IpAddr = ip.parse().ok()?;
        let prefix: u32 = prefix.parse().ok()?;
        (prefix <= if ip.is_ipv4() { Ipv4Addr::BITS } else { Ipv6Addr::BITS }).then_some(Self { ip, prefix })
    }

    pub(crate) fn is_ipv6(self) -> bool {
        self.ip.is_ipv6()
    }

    fn contains(self, ip: IpAddr) -> bool {
        let common_prefix = match (self.ip, ip) {
            (IpAddr::V4(own), IpAddr::V4(ip)) => (own.to_bits() ^ ip.to_bits()).leading_zeros(),
            (IpAddr::V6(own), IpAddr::V6(ip)) => (own.to_bits() ^ ip.to_bits()).leading_zeros(),
            _ => return false,
        };
        common_prefix >= self.prefix
    }

    /// Returns an address in the network. Avoids the first one, which some systems take for a broadcast address.
    fn sample(self) -> IpAddr {
        let odd = match self.ip {
            IpAddr::V4(ip) => Ipv4Addr::from_bits(ip.to_bits() | 1).into(),
            IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() | 1).into(),
        };
        if self.contains(odd) { odd } else { self.ip }
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.ip, self.prefix)
    }
}

impl Sockets {
    /// Returns the bound address. If the node is bound to all addresses, returns the address of its outgoing traffic
    /// instead. Without a route to the outside, as on an internal network of Docker, returns the host's only address.
    pub(crate) fn default_advertise(&self) -> Option<SocketAddr> {
        let local = self.local_addr();
        if !local.ip().is_unspecified() {
            return Some(local);
        }
        let ip = outgoing_addresses(local).next().or_else(|| only_address(local))?;
        Some(SocketAddr::new(ip, local.port()))
    }

    /// Returns an address in `network` at which these sockets receive. Prefers the one that the system routes from.
    pub(crate) fn address_in(&self, network: Network) -> Option<SocketAddr> {
        let local = self.local_addr();
        if !local.ip().is_unspecified() {
            return network.contains(local.ip().to_canonical()).then_some(local);
        }
        if local.is_ipv4() && network.is_ipv6() {
            return None;
        }
        let routed = source_address(network.sample()).into_iter().chain(outgoing_addresses(local));
        let ip = routed.chain(interface_addresses()).find(|ip| {
            // A wide network such as `0.0.0.0/0` also contains the loopback addresses, which other hosts cannot reach.
            network.contains(*ip) && ip.is_loopback() == network.ip.is_loopback() && is_usable(*ip)
        })?;
        Some(SocketAddr::new(ip, local.port()))
    }
}

/// The result of discovery, sorted by what a node can do with each address.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Found {
    /// Addresses that the node can contact. Its own appear as the advertised address.
    pub(super) usable: Vec<SocketAddr>,
    /// Addresses of other hosts in an IP family that the node's sockets do not support.
    pub(super) other_family: Vec<SocketAddr>,
}

impl Found {
    /// Sorts addresses for a node that is bound to `local`.
    pub(super) fn sort(addrs: impl IntoIterator<Item = SocketAddr>, local: SocketAddr, advertise: SocketAddr) -> Self {
        let mut found = Self::default();
        for mut addr in addrs {
            if local.is_ipv4() {
                addr.set_ip(addr.ip().to_canonical());
            }
            let is_reachable = Sockets::reachable(local, addr).is_some();
            // Other local addresses are contacted like those of peers, because a virtual IP may be local too.
            let is_own = addr.port() == local.port()
                && if addr.ip().is_loopback() {
                    local.ip().is_unspecified()
                } else {
                    !is_reachable && source_address(addr.ip()).is_ok_and(|source| source == addr.ip())
                };
            if is_own || addr == advertise {
                found.usable.push(advertise);
            } else if is_reachable {
                found.usable.push(addr);
            } else {
                found.other_family.push(addr);
            }
        }
        found
    }
}

/// Returns whether the system reports that this host does not have the IP address.
pub(super) fn is_foreign(mut addr: SocketAddr) -> bool {
    addr.set_port(0);
    UdpSocket::bind(addr).is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable)
}

/// Returns the source addresses of traffic to the internet, for the families that a socket bound to `local` supports.
fn outgoing_addresses(local: SocketAddr) -> impl Iterator<Item = IpAddr> {
    // The two destinations are reserved for documentation (RFC 3849, RFC 5737).
    let v6 = local.is_ipv6().then_some(IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, 1]));
    v6.into_iter().chain([IpAddr::from([192, 0, 2, 1])]).filter_map(|to| source_address(to).ok())
}

/// Returns the address at which other hosts can reach a socket bound to `local`, if there is exactly one.
fn only_address(local: SocketAddr) -> Option<IpAddr> {
    let mut addrs = interface_addresses();
    addrs.retain(|ip| is_usable(*ip) && !ip.is_loopback() && (ip.is_ipv4() || local.is_ipv6()));
    if let [only] = addrs[..] { Some(only) } else { None }
}

/// Asks the system from which address it would reach `to`. Connecting a UDP socket sends no packets.
fn source_address(to: IpAddr) -> io::Result<IpAddr> {
    let any: IpAddr = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect((to, 9))?;
    let ip = socket.local_addr()?.ip();
    if is_usable(ip) { Ok(ip) } else { Err(io::ErrorKind::AddrNotAvailable.into()) }
}

/// Returns whether peers could reach an address of this host. Link-local addresses are unreachable from other networks.
/// The system picks one as the source if the IPv6 router announces no prefix.
fn is_usable(ip: IpAddr) -> bool {
    !ip.is_unspecified() && !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local())
}

/// Returns the addresses of all interfaces on Linux, and none on other systems. The portable way, `getifaddrs`, would
/// need unsafe code or one more dependency in every build.
fn interface_addresses() -> Vec<IpAddr> {
    // A file is missing on other systems, and if its IP family is disabled.
    let read = |file| fs::read_to_string(format!("/proc/thread-self/net/{file}")).unwrap_or_default();
    parse_interfaces(&read("fib_trie"), &read("if_inet6"))
}

/// Returns the local addresses in the two files of Linux with these names, in ascending order.
fn parse_interfaces(fib_trie: &str, if_inet6: &str) -> Vec<IpAddr> {
    let mut addrs = Vec::new();
    // Each leaf of the trie is an address, followed by one line for each of its routes.
    let mut leaf = None;
    for line in fib_trie.lines().map(str::trim) {
        if let Some(ip) = line.strip_prefix("|-- ") {
            leaf = ip.parse::<IpAddr>().ok();
        } else if line.starts_with("/32 host LOCAL") {
            addrs.extend(leaf);
        }
    }
    let v6 = if_inet6.lines().filter_map(|line| u128::from_str_radix(line.split(' ').next()?, 16).ok());
    addrs.extend(v6.map(|bits| IpAddr::V6(Ipv6Addr::from_bits(bits))));
    addrs.sort_unstable();
    addrs.dedup();
    addrs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_contains_exactly_the_addresses_with_its_prefix() {
        for (network, inside, outside) in [
            ("10.0.0.0/8", "10.255.255.255", "11.0.0.0"),
            ("172.20.3.4/12", "172.16.0.0", "172.32.0.0"),
            ("10.0.0.2/32", "10.0.0.2", "10.0.0.3"),
            ("0.0.0.0/0", "203.0.113.1", "::1"),
            ("fdaa::/16", "fdaa:0:1::2", "fdab::"),
            ("fd00::2/128", "fd00::2", "fd00::3"),
        ] {
            let network = Network::parse(network).unwrap();
            assert!(network.contains(inside.parse().unwrap()) && network.contains(network.sample()), "{network}");
            assert!(!network.contains(outside.parse().unwrap()), "{network}");
        }
    }

    #[test]
    fn only_local_routes_are_interface_addresses() {
        let fib_trie = "Main:
      +-- 0.0.0.0/0 3 0 5
         |-- 0.0.0.0
            /0 universe UNICAST
         +-- 10.1.2.0/24 2 0 2
            |-- 10.1.2.0
               /24 link UNICAST
            |-- 10.1.2.3
               /32 host LOCAL
            |-- 10.1.2.255
               /32 link BROADCAST
         |-- 127.0.0.0
            /8 host LOCAL
    Local:
            |-- 10.1.2.3
               /32 host LOCAL
    ";
        let if_inet6 = "fdaa0000000000000000000000000002 02 70 00 80     eth0\n";
        let found: Vec<_> = parse_interfaces(fib_trie, if_inet6).iter().map(ToString::to_string).collect();
        assert_eq!(found, ["10.1.2.3", "fdaa::2"]);
    }

    #[test]
    fn discovered_addresses_are_sorted_by_family_and_owner() {
        let addrs = |texts: &[&str]| texts.iter().map(|text| text.parse().unwrap()).collect::<Vec<SocketAddr>>();
        let local = "0.0.0.0:1".parse().unwrap();
        let own = "127.0.0.9:1";
        // The first two are what `localhost:1` resolves to.
        let found = addrs(&["127.0.0.1:1", "[::1]:1", "[::ffff:127.0.0.1]:2", "[::1]:2"]);
        assert_eq!(
            Found::sort(found, local, own.parse().unwrap()),
            Found { usable: addrs(&[own, own, "127.0.0.1:2"]), other_family: addrs(&["[::1]:2"]) }
        );
    }
}
