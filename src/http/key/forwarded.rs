//! Parses the addresses in `X-Forwarded-For` and `Forwarded`, from right to left.
//!
//! Only the right end is reliable: a trusted proxy appends its entry to whatever the client sent. When parsing from the
//! left, an unclosed quote from the client could swallow the proxy's entry.

use std::net::{IpAddr, SocketAddr};

use http::{HeaderMap, HeaderName, header::FORWARDED};

use super::ForwardedHeader;

const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

impl ForwardedHeader {
    /// Returns the address of each hop, beginning with the nearest hop. An item is `None` if the header contains
    /// something other than an address: an obfuscated identifier, `unknown`, or malformed text.
    pub(super) fn hops(self, headers: &HeaderMap) -> impl Iterator<Item = Option<IpAddr>> {
        let (name, quotes) = match self {
            Self::XForwardedFor => (X_FORWARDED_FOR, false),
            Self::Forwarded => (FORWARDED, true),
        };
        // Several header lines form one list (RFC 9110, section 5.3).
        let lines = headers.get_all(name).into_iter().rev();
        let elements = lines.flat_map(move |line| split(line.as_bytes(), b',', quotes));
        elements.filter(|element| !element.is_empty()).map(move |element| match self {
            Self::XForwardedFor => node(element),
            Self::Forwarded => forwarded_for(element),
        })
    }
}

/// Splits a list at `separator`, and returns the last item first. If `quotes` is set, ignores separators inside quotes.
fn split(list: &[u8], separator: u8, quotes: bool) -> impl Iterator<Item = &[u8]> {
    let (mut positions, mut quoted) = ((0..list.len()).rev(), false);
    // Tracking the position works because `rsplit` calls the closure once per byte, from right to left.
    let is_separator = move |byte: &u8| {
        let at = positions.next().unwrap_or_default();
        quoted ^= quotes && *byte == b'"' && !(quoted && is_escaped(list, at));
        *byte == separator && !quoted
    };
    list.rsplit(is_separator).map(<[u8]>::trim_ascii)
}

/// Returns whether the byte at this index is escaped, that is, follows an odd number of backslashes.
fn is_escaped(text: &[u8], at: usize) -> bool {
    text[..at].iter().rev().take_while(|byte| **byte == b'\\').count() % 2 == 1
}

/// Returns the address in the `for` parameter of a `Forwarded` element. Parameters are separated by semicolons, and
/// their names are case-insensitive.
fn forwarded_for(element: &[u8]) -> Option<IpAddr> {
    let mut values = split(element, b';', true).filter_map(|pair| {
        let at = pair.iter().position(|byte| *byte == b'=')?;
        pair[..at].trim_ascii().eq_ignore_ascii_case(b"for").then(|| pair[at + 1..].trim_ascii())
    });
    let value = values.next()?;
    // "Each parameter MUST NOT occur more than once per field-value." (RFC 7239, section 4) If `for` occurs twice,
    // neither value is trusted.
    if values.next().is_some() {
        return None;
    }
    // Escape sequences are not decoded, because addresses contain none.
    node(value.strip_prefix(b"\"").and_then(|value| value.strip_suffix(b"\"")).unwrap_or(value))
}

/// Parses an address with or without a port. IPv6 addresses need brackets only if a port follows.
fn node(text: &[u8]) -> Option<IpAddr> {
    let text = std::str::from_utf8(text).ok()?;
    if let Ok(addr) = text.parse() {
        return Some(addr);
    }
    if let Some(addr) = text.strip_prefix('[').and_then(|text| text.strip_suffix(']')) {
        return addr.parse().ok().map(IpAddr::V6);
    }
    if let Ok(addr) = text.parse::<SocketAddr>() {
        return Some(addr.ip());
    }
    // A port may be an obfuscated identifier, as in `192.0.2.1:_http`.
    let (addr, port) = text.rsplit_once(':')?;
    let addr = addr.strip_prefix('[').and_then(|addr| addr.strip_suffix(']')).unwrap_or(addr);
    port.starts_with('_').then(|| addr.parse().ok()).flatten()
}
