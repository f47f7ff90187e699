//! The addresses that proxies write into header fields.

use std::net::IpAddr;

/// Returns the client's address behind `hops` proxies, each of which has appended an entry to `X-Forwarded-For`.
///
/// `values` are all lines of that field, in their order. The entries before those of the proxies are ignored, because
/// the client can forge them. So [`hops`](crate::guide::middleware#behind-a-proxy) must not be too high.
///
/// If an entry of a proxy is missing or is no address, returns the address to its right. Returns `None` if there is no
/// such address, or if `hops` is 0. The client is then the connected peer.
///
/// ```
/// use peerlimit::keys;
///
/// // The client has forged the first entry.
/// let client = keys::forwarded_for(["198.51.100.1, 192.0.2.7"], 1);
/// assert_eq!(client, Some("192.0.2.7".parse()?));
/// # Ok::<(), std::net::AddrParseError>(())
/// ```
#[must_use]
pub fn forwarded_for<'a, V: AsRef<[u8]> + ?Sized + 'a>(
    values: impl IntoIterator<Item = &'a V, IntoIter: DoubleEndedIterator>,
    hops: usize,
) -> Option<IpAddr> {
    let from_right = values.into_iter().rev().flat_map(|value| value.as_ref().rsplit(|byte| *byte == b','));
    let entries = from_right.map(<[u8]>::trim_ascii).filter(|entry| !entry.is_empty());
    entries.take(hops).map_while(node).last().map(|addr| addr.to_canonical())
}

/// Parses an address with or without a port. Without brackets, the end of an IPv6 address counts as a port only if it
/// cannot be a part of the address.
#[inline(always)]
pub(crate) fn node(text: &[u8]) -> Option<IpAddr> {
    let text = str::from_utf8(text).ok()?;
    match text.parse() {
        Ok(addr) => Some(IpAddr::V4(addr)),
        Err(_) => host(text).or_else(|| host(without_port(text)?)),
    }
}

/// Removes a port, which may be an obfuscated identifier, as in `192.0.2.1:_http`.
pub(crate) fn without_port(text: &str) -> Option<&str> {
    let (host, port) = text.rsplit_once(':')?;
    (port.parse::<u16>().is_ok() || port.starts_with('_')).then_some(host)
}

/// Parses an address without a port. It may have brackets, and an IPv6 address may have a zone, as in `fe80::1%eth0`.
pub(crate) fn host(text: &str) -> Option<IpAddr> {
    let text = text.strip_circumfix('[', ']').unwrap_or(text);
    match text.split_once('%') {
        Some((addr, _zone)) => addr.parse().ok().map(IpAddr::V6),
        None => text.parse().ok(),
    }
}
