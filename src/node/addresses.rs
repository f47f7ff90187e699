//! The addresses of this host: which one to advertise, and which discovered ones are the node's own.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
};

use ipnet::IpNet;

use super::Sockets;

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
    pub(crate) fn address_in(&self, network: IpNet) -> Option<SocketAddr> {
        let local = self.local_addr();
        if !local.ip().is_unspecified() {
            return network.contains(&local.ip().to_canonical()).then_some(local);
        }
        if local.is_ipv4() && network.addr().is_ipv6() {
            return None;
        }
        // A wide network such as `0.0.0.0/0` also contains the loopback addresses, which other hosts cannot reach.
        let fits =
            |ip: &IpAddr| network.contains(ip) && ip.is_loopback() == network.addr().is_loopback() && is_usable(*ip);
        let mut routed = source_address(sample(network)).into_iter().chain(outgoing_addresses(local));
        let ip = routed.find(fits).or_else(|| interface_addresses().into_iter().find(fits))?;
        Some(SocketAddr::new(ip, local.port()))
    }
}

/// Returns an address in the network. Avoids the first one, which some systems take for a broadcast address.
fn sample(network: IpNet) -> IpAddr {
    let odd = match network.addr() {
        IpAddr::V4(ip) => Ipv4Addr::from_bits(ip.to_bits() | 1).into(),
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() | 1).into(),
    };
    if network.contains(&odd) { odd } else { network.addr() }
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Found {
    /// Addresses that the node can contact. Its own appear as the advertised address.
    pub(super) usable: Vec<SocketAddr>,
    /// Addresses of other hosts in an IP family that the node's sockets do not support.
    pub(super) other_family: Vec<SocketAddr>,
}

impl Found {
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

/// Returns the addresses of all interfaces, in ascending order.
fn interface_addresses() -> Vec<IpAddr> {
    let interfaces = if_addrs::get_if_addrs().unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot list the network interfaces; set `advertise`, or allow sockets of AF_NETLINK");
        Vec::new()
    });
    let mut addrs: Vec<_> = interfaces.iter().map(if_addrs::Interface::ip).collect();
    addrs.sort_unstable();
    addrs.dedup();
    addrs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sample_is_inside_its_network_and_avoids_the_first_address() {
        for (network, expected) in [
            ("10.0.0.0/8", "10.0.0.1"),
            ("172.20.3.4/12", "172.20.3.5"),
            ("10.0.0.2/32", "10.0.0.2"),
            ("fdaa::/16", "fdaa::1"),
            ("fd00::2/128", "fd00::2"),
        ] {
            assert_eq!(sample(network.parse().unwrap()).to_string(), expected);
        }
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
