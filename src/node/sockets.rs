//! The node's port, bound for both UDP and TCP.

use std::{io, net::SocketAddr, sync::Arc};

use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::{TcpListener, UdpSocket};

use super::tasks::log;

/// The sockets of one node. UDP and TCP share the port.
#[derive(Debug)]
pub(crate) struct Sockets {
    pub(super) udp: Arc<UdpSocket>,
    pub(super) tcp: Arc<TcpListener>,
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
                Ok(udp) => return Ok(Self { udp: Arc::new(udp), tcp: Arc::new(tcp), local }),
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
    socket.bind(&addr.into())?;
    // A smaller buffer causes no warning. Most Linux hosts grant less, and anti-entropy recovers the lost updates.
    match request_receive_buffer(&socket, UDP_BUFFER) {
        Ok(granted) if granted >= UDP_BUFFER => {}
        Ok(granted) => log!(
            info,
            granted,
            requested = UDP_BUFFER,
            "UDP receive buffer is capped, so bursts of updates may arrive late; on Linux, raise net.core.rmem_max"
        ),
        Err(error) => log!(info, %error, "cannot set the UDP receive buffer size; using the system default"),
    }
    UdpSocket::from_std(socket.into())
}

/// Returns a UDP socket that sends from the IP address of `local`, and from any port.
pub(super) fn bind_spare(mut local: SocketAddr) -> io::Result<Socket> {
    local.set_port(0);
    let socket = new_socket(local, Type::DGRAM, Protocol::UDP)?;
    socket.bind(&local.into())?;
    Ok(socket)
}

/// Sets the size of the receive buffer, and returns the size that the system has granted. Linux caps it silently.
fn request_receive_buffer(socket: &Socket, bytes: usize) -> io::Result<usize> {
    socket.set_recv_buffer_size(bytes)?;
    // Linux reports twice the granted size, to account for its own bookkeeping.
    let factor = if cfg!(any(target_os = "linux", target_os = "android")) { 2 } else { 1 };
    Ok(socket.recv_buffer_size()? / factor)
}

fn new_socket(addr: SocketAddr, kind: Type, protocol: Protocol) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(addr), kind, Some(protocol))?;
    if let SocketAddr::V6(v6) = addr {
        socket.set_only_v6(!v6.ip().is_unspecified())?;
    }
    socket.set_nonblocking(true)?;
    Ok(socket)
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn capped_receive_buffer_is_noticed() {
        let socket = new_socket((Ipv4Addr::LOCALHOST, 0).into(), Type::DGRAM, Protocol::UDP).unwrap();
        assert_eq!(request_receive_buffer(&socket, 65_536).unwrap(), 65_536);
        let granted = request_receive_buffer(&socket, 1 << 30).unwrap();
        assert!((65_536..1 << 30).contains(&granted), "{granted}");
    }
}
