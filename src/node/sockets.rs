//! The node's port, bound for both UDP and TCP.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};

use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::{TcpListener, UdpSocket};

/// The sockets of one node. UDP and TCP share the port.
#[derive(Debug)]
pub(crate) struct Sockets {
    pub(super) udp: UdpSocket,
    pub(super) tcp: TcpListener,
    local: SocketAddr,
}

/// Requested size of the UDP receive buffer, in bytes. The buffer holds datagrams while the driver is busy.
const UDP_BUFFER: usize = 1 << 20;
/// Maximum number of connections that wait to be accepted.
const BACKLOG: i32 = 64;
/// Maximum number of attempts to find a port that is free for both protocols. If port 0 is requested, the system picks
/// a free TCP port. The same UDP port may be in use.
const PORT_TRIES: u32 = 32;

impl Sockets {
    /// Binds `addr` for UDP and TCP. Port 0 picks a port that is free for both.
    ///
    /// # Errors
    ///
    /// Returns an error if the system refuses to bind the address, for example because it is in use.
    pub(crate) fn bind(addr: SocketAddr) -> io::Result<Self> {
        let mut tries = if addr.port() == 0 { PORT_TRIES } else { 1 };
        loop {
            tries -= 1;
            let tcp = bind_tcp(addr)?;
            let local = tcp.local_addr()?;
            match bind_udp(local) {
                Ok(udp) => return Ok(Self { udp, tcp, local }),
                Err(error) if error.kind() == io::ErrorKind::AddrInUse && tries > 0 => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns the bound address, with the actual port.
    pub(crate) fn local_addr(&self) -> SocketAddr {
        self.local
    }

    /// Converts a destination address to the socket's address family. Returns `None` if the socket cannot reach it.
    pub(super) fn reachable(local: SocketAddr, to: SocketAddr) -> Option<SocketAddr> {
        match (local, to) {
            (SocketAddr::V4(_), SocketAddr::V4(_)) | (SocketAddr::V6(_), SocketAddr::V6(_)) => Some(to),
            // A dual-stack socket reaches IPv4 through mapped addresses. A socket bound to a specific IPv6 address
            // cannot reach IPv4.
            (SocketAddr::V6(local), SocketAddr::V4(to)) if local.ip().is_unspecified() => {
                Some(SocketAddr::new(to.ip().to_ipv6_mapped().into(), to.port()))
            }
            _ => None,
        }
    }

    /// Returns the bound address. If the node is bound to all addresses, returns the address of its outgoing traffic
    /// instead. In that case, the result is `None` if there is no route to the outside.
    pub(crate) fn default_advertise(&self) -> Option<SocketAddr> {
        if !self.local.ip().is_unspecified() {
            return Some(self.local);
        }
        // Ask the OS which source address it would use to reach the internet. Connecting a UDP socket sends no packets.
        // The two destinations are reserved for documentation (RFC 5737, RFC 3849).
        let outside_v4 =
            (SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)), SocketAddr::from((Ipv4Addr::new(192, 0, 2, 1), 9)));
        let v6 = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1);
        let outside_v6 = (SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)), SocketAddr::from((v6, 9)));
        let candidates = match self.local {
            SocketAddr::V4(_) => vec![outside_v4],
            SocketAddr::V6(_) => vec![outside_v6, outside_v4],
        };
        let found = candidates.into_iter().find_map(|(from, to)| source_address(from, to).ok());
        Some(SocketAddr::new(found?, self.local.port()))
    }
}

fn source_address(from: SocketAddr, to: SocketAddr) -> io::Result<IpAddr> {
    let socket = std::net::UdpSocket::bind(from)?;
    socket.connect(to)?;
    let ip = socket.local_addr()?.ip();
    // Reject link-local addresses, which are unreachable from other networks. The OS picks one if the IPv6 router
    // announces no prefix.
    let is_link_local = matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
    if ip.is_unspecified() || is_link_local { Err(io::ErrorKind::AddrNotAvailable.into()) } else { Ok(ip) }
}

fn bind_tcp(addr: SocketAddr) -> io::Result<TcpListener> {
    let socket = new_socket(addr, Type::STREAM, Protocol::TCP)?;
    // `SO_REUSEADDR` lets a restarted node bind its port while old connections are still in the state TIME_WAIT. Set it
    // only on Unix. On other systems, it would let two processes share the port.
    #[cfg(unix)]
    socket.set_reuse_address(true)?;
    socket.bind(&addr.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

fn bind_udp(addr: SocketAddr) -> io::Result<UdpSocket> {
    let socket = new_socket(addr, Type::DGRAM, Protocol::UDP)?;
    // A smaller buffer is acceptable: if it overflows, anti-entropy recovers the lost updates.
    if let Err(error) = socket.set_recv_buffer_size(UDP_BUFFER) {
        tracing::debug!(%error, "cannot set the UDP receive buffer size; using the system default");
    }
    socket.bind(&addr.into())?;
    UdpSocket::from_std(socket.into())
}

fn new_socket(addr: SocketAddr, kind: Type, protocol: Protocol) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(addr), kind, Some(protocol))?;
    if let SocketAddr::V6(v6) = addr {
        socket.set_only_v6(!v6.ip().is_unspecified())?;
    }
    socket.set_nonblocking(true)?;
    Ok(socket)
}
