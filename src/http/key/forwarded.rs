//! Parses the addresses in `X-Forwarded-For`, `Forwarded` and similar header fields, from right to left.
//!
//! Only the right end is reliable: a trusted proxy appends its entry to whatever the client sent. When parsing from the
//! left, an unclosed quote from the client could swallow the proxy's entry.

use std::{cell::Cell, net::IpAddr};

use http::{HeaderMap, HeaderName, header::FORWARDED};

use super::ForwardedHeader;
use crate::{
    http::warning,
    keys::forwarded::{host, node, without_port},
};

/// The log shows at most this many bytes of an entry.
const MAX_LOGGED_LEN: usize = 64;

impl ForwardedHeader {
    pub(super) fn name(self) -> HeaderName {
        match self {
            Self::XForwardedFor => HeaderName::from_static("x-forwarded-for"),
            Self::Forwarded => FORWARDED,
        }
    }
}

/// A header field in which proxies report addresses.
#[derive(Clone, Debug)]
pub(super) struct AddrHeader {
    pub(super) name: HeaderName,
    syntax: Syntax,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Syntax {
    /// Addresses with or without ports.
    Addresses,
    /// Addresses that always have a port, even IPv6 addresses without brackets. `2001:db8::1:443` ends in a port.
    AddressesWithPorts,
    /// The elements of RFC 7239.
    Forwarded,
}

impl AddrHeader {
    pub(super) fn new(name: HeaderName) -> Self {
        let syntax = match name.as_str() {
            "forwarded" => Syntax::Forwarded,
            "cloudfront-viewer-address" => Syntax::AddressesWithPorts,
            _ => Syntax::Addresses,
        };
        Self { name, syntax }
    }

    /// Returns the entry of each hop, beginning with the nearest hop.
    pub(super) fn entries<'a>(&self, headers: &'a HeaderMap) -> impl Iterator<Item = &'a [u8]> {
        let quotes = self.syntax == Syntax::Forwarded;
        // Several header lines form one list (RFC 9110, section 5.3).
        let lines = headers.get_all(&self.name).into_iter().rev();
        lines.flat_map(move |line| split(line.as_bytes(), b',', quotes)).filter(|entry| !entry.is_empty())
    }

    /// Returns the address in an entry that a trusted proxy wrote. Logs a warning if the entry is something else: an
    /// obfuscated identifier, `unknown`, or malformed text.
    pub(super) fn addr(&self, entry: &[u8]) -> Option<IpAddr> {
        let addr = match self.syntax {
            Syntax::Addresses => node(entry),
            Syntax::AddressesWithPorts => {
                str::from_utf8(entry).ok().and_then(without_port).and_then(host).or_else(|| node(entry))
            }
            Syntax::Forwarded => forwarded_for(entry),
        };
        if addr.is_none() {
            self.warn_of_unreadable(entry);
        }
        addr.map(|addr| addr.to_canonical())
    }

    #[cold]
    fn warn_of_unreadable(&self, entry: &[u8]) {
        thread_local!(static OCCURRENCES: Cell<u64> = const { Cell::new(0) });
        if let Some(count) = warning::is_due(&OCCURRENCES) {
            let entry = String::from_utf8_lossy(&entry[..entry.len().min(MAX_LOGGED_LEN)]);
            let header = self.name.as_str();
            tracing::warn!(header, ?entry, count, "forwarded address is unreadable; counting the proxy as the client");
        }
    }
}

/// Splits a list at `separator`, and returns the last item first. If `quotes` is set, ignores separators inside quotes.
fn split(list: &[u8], separator: u8, quotes: bool) -> impl Iterator<Item = &[u8]> {
    let mut positions = (0..list.len()).rev();
    let mut quoted = false;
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
    node(value.strip_circumfix(b"\"", b"\"").unwrap_or(value))
}
