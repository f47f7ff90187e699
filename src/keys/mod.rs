//! Keys from addresses, tokens, numbers and several parts.
//!
//! A key is any `AsRef<[u8]>`, such as a string or a UUID. These functions cover other types. Their bytes are the same
//! on every platform and in every release, and equal those of the middleware's keys.
//!
//! ```
//! use peerlimit::{Limiter, Quota, keys};
//!
//! let limiter = Limiter::local(Quota::per_minute(60));
//! assert!(limiter.allow(keys::addr("192.0.2.7".parse()?)));
//! assert!(limiter.allow(keys::number(42)));
//! assert!(limiter.allow(keys::parts(["acme", "/export"])));
//!
//! // Cast a `usize`. Parts of different types go together as bytes.
//! let (index, ip, route) = (7_usize, "192.0.2.7".parse()?, String::from("/export"));
//! assert_eq!(keys::number(index as u64), b"7");
//! let key = keys::parts([&keys::addr(ip), route.as_bytes()]);
//! assert_eq!(key, b"\x04\0\0\0\xc0\0\x02\x07\x07\0\0\0/export");
//! # Ok::<(), std::net::AddrParseError>(())
//! ```

mod credentials;
pub(crate) mod forwarded;
mod kind;

use std::fmt::NumBuffer;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

pub use credentials::credentials;
pub use forwarded::forwarded_for;
pub use kind::KeyKind;

/// Returns the key of a client's address.
///
/// An IPv6 address counts by its /64 network, because a single host usually owns all of it. One that stands for an IPv4
/// client, such as `::ffff:192.0.2.7`, has the key of that client.
#[must_use]
pub fn addr(client: IpAddr) -> Vec<u8> {
    addr_with_ipv6_prefix(client, Prefixes::DEFAULT.bits)
}

/// Returns the key of a client's address like [`addr`], but an IPv6 address counts by its first `bits` bits. More than
/// 128 bits count as 128.
///
/// Providers often assign a /56 or a /48, whose customer has 256 or 65,536 keys under `addr`. With fewer bits,
/// unrelated clients may share a key.
///
/// As with `addr`, a translated IPv4 client keeps its own key, whatever `bits` is. In `64:ff9b:1::/48`, where the
/// position of the IPv4 address is unknown, all 128 bits count.
///
/// ```
/// use peerlimit::keys;
///
/// let [first, second] = ["2001:db8:0:1::1".parse()?, "2001:db8:0:2::1".parse()?];
/// assert_eq!(keys::addr_with_ipv6_prefix(first, 48), keys::addr_with_ipv6_prefix(second, 48));
/// # Ok::<(), std::net::AddrParseError>(())
/// ```
#[must_use]
pub fn addr_with_ipv6_prefix(client: IpAddr, bits: u8) -> Vec<u8> {
    let prefixes = Prefixes { bits: bits.min(128), ..Prefixes::DEFAULT };
    match prefixes.counted(client) {
        IpAddr::V4(addr) => addr.octets().into(),
        IpAddr::V6(addr) => addr.octets().into(),
    }
}

/// Returns the key of a bearer token: its SHA-256 hash, so that the token reaches no store and no log. Pass the token
/// without the word `Bearer`.
#[must_use]
pub fn bearer_token(token: impl AsRef<[u8]>) -> Vec<u8> {
    hash_of_token(token.as_ref()).as_ref().into()
}

#[inline]
pub(crate) fn hash_of_token(token: &[u8]) -> impl AsRef<[u8]> + use<> {
    ring::digest::digest(&ring::digest::SHA256, token.trim_ascii())
}

/// Returns the key of a number: its decimal digits. So it does not depend on the integer type, and matches the same
/// number in a header field or in a rule of a configuration file.
#[must_use]
pub fn number(number: impl Into<i128>) -> Vec<u8> {
    let number = number.into();
    // Dividing 128 bits takes several times as long.
    match u64::try_from(number) {
        Ok(small) => small.format_into(&mut NumBuffer::new()).into(),
        Err(_) => number.to_string().into(),
    }
}

/// Returns the key of several parts, each shorter than 4 GiB. Each part is prefixed with its length, so `["a", "bc"]`
/// and `["ab", "c"]` are different keys.
#[must_use]
pub fn parts<P: AsRef<[u8]>>(parts: impl IntoIterator<Item = P>) -> Vec<u8> {
    let mut key = Vec::new();
    for part in parts {
        key.extend((part.as_ref().len() as u32).to_le_bytes());
        key.extend(part.as_ref());
    }
    key
}

/// The prefixes by which IPv6 addresses count.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Prefixes {
    /// The leading bits that form the key; at most 128.
    pub(crate) bits: u8,
    pub(crate) nat64: Option<Ipv6Addr>,
}

impl Prefixes {
    pub(crate) const DEFAULT: Self = Self { bits: 64, nat64: None };

    /// Returns the address whose octets are the key of a client.
    #[inline(always)]
    pub(crate) fn counted(&self, client: IpAddr) -> IpAddr {
        let IpAddr::V6(addr) = client else { return client };
        match self.embedded_ipv4(addr) {
            Some(addr) => addr.into(),
            // The position of the IPv4 address depends on the operator's prefix (RFC 8215), so all bits count.
            None if matches!(addr.segments(), [0x64, 0xff9b, 1, ..]) => client,
            None => network(addr, self.bits).into(),
        }
    }

    /// Returns the IPv4 client that an IPv6 address stands for. Unrelated clients share the first 64 bits of these.
    #[inline]
    fn embedded_ipv4(&self, addr: Ipv6Addr) -> Option<Ipv4Addr> {
        let last = Ipv4Addr::from_bits(addr.to_bits() as u32);
        match addr.to_bits() >> 32 {
            // IPv4-mapped (RFC 4291), IPv4-translated (RFC 2765), and the well-known prefix of NAT64 (RFC 6052).
            0xffff | 0xffff_0000 | 0x0064_ff9b_0000_0000_0000_0000 => Some(last),
            // IPv4-compatible (RFC 4291), but not an address such as `::1`.
            0 if last.octets()[0] != 0 => Some(last),
            // Teredo inverts the bits of the client's address (RFC 4380).
            prefix if prefix >> 64 == 0x2001_0000 => Some(!last),
            prefix => self.nat64.is_some_and(|own| own.to_bits() >> 32 == prefix).then_some(last),
        }
    }
}

/// Masks an address to a prefix of the given length.
fn network(addr: Ipv6Addr, bits: u8) -> Ipv6Addr {
    let mask = u128::MAX.checked_shl(128 - u32::from(bits)).unwrap_or(0);
    Ipv6Addr::from_bits(addr.to_bits() & mask)
}
