//! Normal forms. A request and a rule pass through the same function, so that they meet in any spelling.
//!
//! Spellings that a service may treat alike get the same value, or a client could get a new count with each of them.

use std::{
    borrow::Cow,
    net::{IpAddr, Ipv6Addr},
};

use ipnet::IpNet;
use peerlimit::{http::key, keys};
use percent_encoding::percent_decode;

use crate::{proto::Entry, rules::parse_range};

/// The bits of an IPv6 address that stand for one client, unless a mapping chooses them.
pub(crate) const DEFAULT_PREFIX: u8 = 64;
/// The letters that Caddy and Traefik match as another case of an ASCII letter: `İ`, `ſ` and the Kelvin sign.
const FOREIGN_CASES: [(char, &str); 3] = [('\u{130}', "i"), ('\u{17f}', "s"), ('\u{212a}', "k")];

/// The normal form in which the values of a key arrive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Form {
    /// The values are as the proxy has sent them.
    #[default]
    Text,
    /// An IPv6 client is a network with this many bits.
    Network(u8),
    /// Upper case, with `GET` for `HEAD`.
    Method,
    /// Lower case, without a port.
    Host,
    /// Decoded and in lower case, without a query or empty segments.
    Path,
    /// A bearer token without its scheme.
    Token,
}

impl Form {
    /// Returns the form of an entry. The `forms` of a descriptor are empty if its values are as the proxy has sent them.
    #[inline]
    pub(crate) fn at(forms: &[Self], position: usize) -> Self {
        forms.get(position).copied().unwrap_or_default()
    }

    /// Returns the form that a mapping most likely gives to an entry.
    pub(crate) fn usual_for(entry: &Entry) -> Self {
        match &*entry.key {
            b"remote_address" | b"masked_remote_address" => Self::Network(DEFAULT_PREFIX),
            b"method" => Self::Method,
            b"host" => Self::Host,
            b"path" => Self::Path,
            b"bearer_token" => Self::Token,
            _ if entry.value.starts_with(b"/") => Self::Path,
            _ => Self::Text,
        }
    }

    /// Returns the value that forward authentication reads from a request with `value`, or `None` to leave that as it is.
    pub(crate) fn of_request(self, value: &[u8]) -> Option<Vec<u8>> {
        match self {
            Self::Method => Some(method(value)),
            Self::Host => Some(host(value)),
            Self::Path => path(value),
            Self::Text | Self::Token => None,
            Self::Network(_) => parse_range(value).map(|range| client(range.addr()).into()),
        }
    }

    /// Returns a rule's value, which may have wildcards, in this form.
    ///
    /// Returns `None` if the form drops what the value asks for. A block of `HEAD`, of `/?debug=1` or of `*//*` must not
    /// become a block of all requests.
    pub(crate) fn of_rule(self, value: &[u8], is_block: bool) -> Option<Vec<u8>> {
        let is_wildcard = value.contains(&b'*');
        let normal = match self {
            Self::Text => value.into(),
            Self::Method if value.eq_ignore_ascii_case(b"HEAD") => return None,
            Self::Method => method(value),
            // The wildcard may stand for the colons of an IPv6 address.
            Self::Host if is_wildcard && value.starts_with(b"[") => value.to_ascii_lowercase(),
            Self::Host => host(value),
            Self::Path => path_of_rule(value, is_block)?,
            Self::Token => token(value).unwrap_or(value).into(),
            Self::Network(_) if is_wildcard => value.to_ascii_lowercase(),
            Self::Network(prefix) => match parse_range(value).map(|range| (range, network(range.addr(), prefix)))? {
                (range, client) if range.contains(&client) => value.into(),
                // As in a ban, an address stands for its client, but not for a larger network.
                (range, client) if range.prefix_len() == 128 && prefix >= DEFAULT_PREFIX => client.to_string().into(),
                _ => return None,
            },
        };
        (normal == value || !is_wildcard || !normal.iter().all(u8::is_ascii_punctuation)).then_some(normal)
    }
}

/// Returns the entries that a mapping reads from a request with these values. A range of addresses stays as it is.
pub(crate) fn in_forms(entries: &[Entry], forms: &[Form]) -> Vec<Entry> {
    let convert = |(entry, form): (&Entry, &Form)| {
        let is_range = parse_range(&entry.value).is_some_and(|range| range.prefix_len() != range.max_prefix_len());
        match form.of_request(&entry.value) {
            Some(value) if !is_range => Entry::new(&entry.key, value),
            _ => entry.clone(),
        }
    };
    entries.iter().zip(forms).map(convert).collect()
}

/// Returns the usual spelling of an entry's value, if that has credentials in another spelling. This applies to all
/// APIs, because services accept each spelling of a scheme.
///
/// Any text of two words looks like credentials, so only `Bearer` counts as a scheme under other keys.
#[inline]
pub(crate) fn respelt_credentials(key: &[u8], value: &[u8]) -> Option<Vec<u8>> {
    let is_bearer = matches!(value.split_at_checked(6), Some((scheme, [b' ' | b'\t', ..])) if scheme.eq_ignore_ascii_case(b"bearer"));
    if !is_bearer && !key.eq_ignore_ascii_case(b"authorization") {
        return None;
    }
    if let Cow::Owned(usual) = keys::credentials(value) { Some(usual) } else { None }
}

/// Returns the value of `remote_address` for the client with this address.
pub(crate) fn client(address: IpAddr) -> String {
    let network = network(address, DEFAULT_PREFIX);
    if network.prefix_len() == network.max_prefix_len() { network.addr().to_string() } else { network.to_string() }
}

/// Returns the addresses that count as one client: an IPv4 address, or an IPv6 network with `prefix` bits.
pub(crate) fn network(address: IpAddr, prefix: u8) -> IpNet {
    let start = address_of_key(&key::peer_addr().ipv6_prefix(prefix).key_of(address));
    // The library keeps all bits of some translated addresses.
    let masked = IpNet::new(start, prefix).ok().filter(|network| start.is_ipv6() && network.network() == start);
    masked.unwrap_or_else(|| start.into())
}

/// Decodes the library's key of an address, which has the 4 or 16 bytes of that address.
pub(crate) fn address_of_key(key: &[u8]) -> IpAddr {
    match <[u8; 4]>::try_from(key) {
        Ok(octets) => octets.into(),
        Err(_) => Ipv6Addr::from(<[u8; 16]>::try_from(key).unwrap_or_default()).into(),
    }
}

/// Returns a method in upper case. `HEAD` counts as `GET`, because services answer both with the same handler.
pub(crate) fn method(method: &[u8]) -> Vec<u8> {
    if method.eq_ignore_ascii_case(b"HEAD") { b"GET".into() } else { method.to_ascii_uppercase() }
}

/// Returns a host in lower case, without its port and a final dot.
///
/// Only an IPv6 address has brackets, because Caddy and Traefik route `[example.com]:80` to `example.com`.
pub(crate) fn host(authority: &[u8]) -> Vec<u8> {
    let enclosed = authority.strip_prefix(b"[");
    let name = before(enclosed.unwrap_or(authority), b"]");
    let is_ipv6 = match enclosed {
        // The address may name an interface, as in `[fe80::1%25eth0]`.
        Some(_) => name.contains(&b':'),
        None => str::from_utf8(name).is_ok_and(|name| name.parse::<Ipv6Addr>().is_ok()),
    };
    if is_ipv6 {
        return [b"[", name, b"]"].concat().to_ascii_lowercase();
    }
    let name = before(name, b":");
    let name = name.trim_suffix(b".").to_ascii_lowercase();
    match str::from_utf8(&name) {
        // Only a request with an absolute target can have such a host.
        Ok(text) if !text.is_ascii() => {
            FOREIGN_CASES.iter().fold(text.to_owned(), |text, (foreign, ascii)| text.replace(*foreign, ascii)).into()
        }
        _ => name,
    }
}

/// Returns the token in `Bearer TOKEN`. The library's `key::bearer_token` reads it too, but gives only its hash.
pub(crate) fn token(credentials: &[u8]) -> Option<&[u8]> {
    const SCHEME: &[u8] = b"bearer ";
    let (scheme, token) = credentials.split_at_checked(SCHEME.len())?;
    let token = token.trim_ascii();
    (scheme.eq_ignore_ascii_case(SCHEME) && !token.is_empty()).then_some(token)
}

/// Returns the decoded path of a URI in lower case, without empty segments, `.` and the parameters after a `;`.
///
/// Returns `None` for `..`. Only some services resolve it, so `/login/../health` could reach either handler.
/// The same applies to an encoded slash in a parameter, as in `/login;a=%2Fb`.
pub(crate) fn path(uri: &[u8]) -> Option<Vec<u8>> {
    if !uri.starts_with(b"/") && uri != b"*" {
        return None;
    }
    let encoded = before(uri, b"?#");
    let hides_slash =
        |segment| percent_decode(segment).skip_while(|byte| *byte != b';').any(|byte| b"/\\".contains(&byte));
    if encoded.split(|byte| *byte == b'/').any(hides_slash) {
        return None;
    }
    let decoded: std::borrow::Cow<'_, [u8]> = percent_decode(encoded).into();
    let mut path = Vec::with_capacity(decoded.len());
    for segment in decoded.split(|byte| b"/\\".contains(byte)) {
        match before(segment, b";") {
            b"" | b"." => {}
            b".." => return None,
            name => {
                path.push(b'/');
                push_lower_case(&mut path, name);
            }
        }
    }
    // Caddy matches `/login.` and `/login%20` as `/login`. But `/export/%20` has to stay below `/export/*`.
    match path.iter().rposition(|byte| !b". ".contains(byte)) {
        Some(last) if last == 0 || path[last] != b'/' => path.truncate(last + 1),
        Some(_) => {}
        None => path.push(b'/'),
    }
    Some(path)
}

/// Returns the normal form of a rule's path, if that differs only in its case, its escapes and a final slash.
fn path_of_rule(value: &[u8], is_block: bool) -> Option<Vec<u8>> {
    let normal = if value.starts_with(b"*") { path(&[b"/", value].concat())?[1..].into() } else { path(value)? };
    if normal == value {
        return Some(normal);
    }
    let count = |text: &[u8], byte| memchr::memchr_iter(byte, text).count();
    let mut segments = Vec::new();
    for written in value.split(|byte| *byte == b'/') {
        let mut segment = Vec::new();
        push_lower_case(&mut segment, &Vec::from_iter(percent_decode(written)));
        if count(&segment, b'*') != count(written, b'*') || (segment.contains(&b'*') && segment.contains(&b'/')) {
            return None;
        }
        segments.push(segment);
    }
    // A block of `/api/*/` is meant for the final slash.
    if let [.., before_last, last] = &segments[..]
        && last.is_empty()
        && !before_last.is_empty()
        && !(is_block && before_last.ends_with(b"*"))
    {
        segments.pop();
    }
    (segments.join(&b'/') == normal).then_some(normal)
}

/// Appends a text in lower case. As in Caddy, each letter stays one letter, so `İ` becomes `i`.
fn push_lower_case(path: &mut Vec<u8>, text: &[u8]) {
    if text.is_ascii() {
        return path.extend(text.iter().map(u8::to_ascii_lowercase));
    }
    for chunk in text.utf8_chunks() {
        let lower: String = chunk.valid().chars().filter_map(|letter| letter.to_lowercase().next()).collect();
        path.extend(lower.as_bytes().iter().chain(chunk.invalid()));
    }
}

/// Returns the text before the first of the given delimiters.
pub(crate) fn before<'a>(text: &'a [u8], delimiters: &[u8]) -> &'a [u8] {
    text.split(|byte| delimiters.contains(byte)).next().unwrap_or(text)
}
