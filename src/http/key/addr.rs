//! Keys from client addresses.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use http::Extensions;

use super::{ForwardedHeader, KeyError, KeyExtractor, KeyWriter, TrustedProxies};
use crate::http::head::RequestHead;

/// A request extension that contains the address of the connected peer. [`peer_addr`] reads this extension.
///
/// Some servers, such as hyper without a framework, do not add the peer's address to requests. With such a server,
/// insert this extension into each request:
///
/// ```
/// use http::Request;
/// use peerlimit::http::key::PeerAddr;
/// use std::net::SocketAddr;
///
/// fn with_peer<B>(mut request: Request<B>, peer: SocketAddr) -> Request<B> {
///     request.extensions_mut().insert(PeerAddr(peer));
///     request
/// }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct PeerAddr(pub SocketAddr);

/// Counts requests by client address, which the server provides in the extension [`PeerAddr`].
///
/// Use [`peer_addr_from`] with axum, tonic and other servers that have their own extension for the address. Behind a
/// proxy or load balancer, add [`behind`](ClientAddr::behind).
pub fn peer_addr() -> ClientAddr<impl Fn(&Extensions) -> Option<IpAddr> + Clone> {
    peer_addr_from(|PeerAddr(addr): &PeerAddr| addr.ip())
}

/// Counts requests by client address, using a closure to read the address from a request extension. Behind a proxy or
/// load balancer, also call [`behind`](ClientAddr::behind).
///
/// With axum, serve the router with `into_make_service_with_connect_info::<SocketAddr>()`, and read the address from
/// `ConnectInfo`:
///
/// ```
/// use axum::extract::ConnectInfo;
/// use peerlimit::http::key;
/// use std::net::SocketAddr;
///
/// let by_address = key::peer_addr_from(|ConnectInfo(addr): &ConnectInfo<SocketAddr>| addr.ip());
/// ```
///
/// With tonic:
///
/// ```
/// use peerlimit::http::key;
/// use tonic::transport::server::TcpConnectInfo;
///
/// let by_address = key::peer_addr_from(|info: &TcpConnectInfo| info.remote_addr().map(|addr| addr.ip()));
/// ```
pub fn peer_addr_from<T, F, A>(read: F) -> ClientAddr<impl Fn(&Extensions) -> Option<IpAddr> + Clone>
where
    T: Send + Sync + 'static,
    F: Fn(&T) -> A + Clone,
    A: Into<Option<IpAddr>>,
{
    let peer = move |extensions: &Extensions| extensions.get().and_then(|extension| read(extension).into());
    ClientAddr { peer, forwarded: None, ipv6_prefix: ClientAddr::<()>::IPV6_PREFIX }
}

/// Counts requests by client address; created by [`peer_addr`] and [`peer_addr_from`].
///
/// By default the client is the connected peer, and no header field is read. With [`behind`](Self::behind), the
/// client's address is read from a header field that trusted proxies set.
///
/// - IPv6 addresses in the same /64 network share a bucket, because a single host usually owns a whole /64.
///   [`ipv6_prefix`](Self::ipv6_prefix) changes the prefix length.
/// - An IPv4-mapped IPv6 address is treated as the IPv4 address.
///
/// A request without a peer address, for example over a Unix socket, has no key.
#[derive(Clone, Debug)]
pub struct ClientAddr<P> {
    /// Returns the peer's address from the extensions of a request.
    peer: P,
    forwarded: Option<(TrustedProxies, ForwardedHeader)>,
    ipv6_prefix: u8,
}

impl<P> ClientAddr<P> {
    const IPV6_PREFIX: u8 = 64;

    /// Takes the client's address from a header field that your proxies set. Use this if the service is behind a
    /// reverse proxy or load balancer. Otherwise all clients of the proxy share one bucket.
    ///
    /// Only the header that you choose is read. A proxy usually sets just one forwarding header, so a client could
    /// forge the others.
    ///
    /// ```
    /// use peerlimit::http::key::{self, ForwardedHeader, TrustedProxies};
    ///
    /// let proxies = TrustedProxies::networks(["10.0.0.0/8", "fd00::/8"])?;
    /// let by_client = key::peer_addr().behind(proxies, ForwardedHeader::XForwardedFor);
    /// # Ok::<(), peerlimit::http::key::ProxyError>(())
    /// ```
    pub fn behind(self, proxies: TrustedProxies, header: ForwardedHeader) -> Self {
        Self { forwarded: Some((proxies, header)), ..self }
    }

    /// Sets how many leading bits of an IPv6 address form the key, at most 128. Default: 64.
    ///
    /// - **More bits** give the hosts of a network separate buckets. But a client that has a whole network can bypass
    ///   the limit by changing its address.
    /// - **Fewer bits** also limit clients with larger networks; providers often assign /56 or /48. But unrelated
    ///   clients may then share a bucket.
    ///
    /// The value is too high if your access log shows many clients whose addresses differ only in the last bits.
    pub fn ipv6_prefix(self, bits: u8) -> Self {
        Self { ipv6_prefix: bits.min(128), ..self }
    }
}

impl<P: Fn(&Extensions) -> Option<IpAddr>> ClientAddr<P> {
    /// Returns the client's address, before it is reduced to the network prefix.
    fn client(&self, head: &RequestHead<'_>) -> Option<IpAddr> {
        let peer = (self.peer)(head.extensions())?.to_canonical();
        Some(match &self.forwarded {
            Some((proxies, header)) => proxies.client(peer, header.hops(head.headers())),
            None => peer,
        })
    }
}

impl<P: Fn(&Extensions) -> Option<IpAddr>> KeyExtractor for ClientAddr<P> {
    #[inline]
    fn extract(&self, head: &RequestHead<'_>, key: &mut KeyWriter) -> Result<(), KeyError> {
        match self.client(head).ok_or(KeyError::NoPeerAddr)? {
            IpAddr::V4(addr) => key.write(addr.octets()),
            IpAddr::V6(addr) => key.write(network(addr, self.ipv6_prefix).octets()),
        }
        Ok(())
    }
}

/// Masks an address to a prefix of the given length.
fn network(addr: Ipv6Addr, bits: u8) -> Ipv6Addr {
    let mask = u128::MAX.checked_shl(128 - u32::from(bits)).unwrap_or(0);
    Ipv6Addr::from_bits(addr.to_bits() & mask)
}
