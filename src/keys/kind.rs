//! The kinds of keys, and how the text of a rule becomes a key.

use std::{borrow::Cow, net::IpAddr};

/// The kind of keys that a scope counts. Pass it to [`Rules::keys`](crate::Rules::keys).
///
/// The key of an address or a token is binary. The kind lets you name such a key by its text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum KeyKind {
    /// The bytes that the program passes, or the value of a header field or a query parameter.
    Text,
    /// The keys of [`addr`](super::addr). Their text is an IP address; an IPv6 address stands for its /64 network.
    Address,
    /// The keys of [`bearer_token`](super::bearer_token). Their text is the token, or `sha256:` and the token's hash in
    /// hexadecimal.
    BearerToken,
}

impl KeyKind {
    /// Returns the key that `text` names. The error does not contain the text.
    pub(crate) fn parse(self, text: &str) -> Result<Vec<u8>, &'static str> {
        match self {
            Self::Text => Ok(text.into()),
            Self::Address => address(text.trim()),
            Self::BearerToken => bearer_token(text.trim()),
        }
    }

    /// Like [`parse`](Self::parse), but returns a key that is binary already as it is.
    pub(crate) fn key_of(self, name: &[u8]) -> Result<Cow<'_, [u8]>, &'static str> {
        match (self, as_text(name)) {
            // The four bytes of an IPv4 address can be letters.
            (Self::Address, _) if name.len() == 4 => Ok(name.into()),
            (Self::Text, _) | (_, None) => Ok(name.into()),
            (_, Some(text)) => self.parse(text).map(Cow::Owned),
        }
    }

    /// Returns the binary key that `name` may stand for in a scope whose kind is unknown.
    pub(crate) fn alias_of(name: &[u8]) -> Option<Vec<u8>> {
        let text = as_text(name)?;
        Self::Address.parse(text).or_else(|_| Self::BearerToken.parse(text)).ok()
    }
}

/// Returns `None` for a binary key. The key of an IPv6 network has zeros, and about one hash in 10^11 looks like text.
fn as_text(name: &[u8]) -> Option<&str> {
    str::from_utf8(name).ok().filter(|text| !text.trim().contains(char::is_control))
}

fn address(text: &str) -> Result<Vec<u8>, &'static str> {
    let (ip, prefix) = text.split_once('/').map_or((text, None), |(ip, prefix)| (ip, Some(prefix)));
    let ip = ip.trim_matches(['[', ']']).parse().map_err(|_| "the key must be an IP address, without a port")?;
    match (ip, prefix) {
        (_, None) | (IpAddr::V4(_), Some("32")) | (IpAddr::V6(_), Some("64")) => Ok(super::addr(ip)),
        _ => Err("a key is one IPv4 address or one IPv6 /64 network; rules cannot name other networks"),
    }
}

fn bearer_token(text: &str) -> Result<Vec<u8>, &'static str> {
    // A token contains no colon and no space (RFC 6750, section 2.1).
    match text.split_once([':', ' ']) {
        Some((scheme, digits)) if scheme.eq_ignore_ascii_case("sha256") => {
            let hash = data_encoding::HEXLOWER_PERMISSIVE.decode(digits.as_bytes()).ok();
            hash.filter(|hash| hash.len() == 32).ok_or("sha256: must be followed by 64 hexadecimal digits")
        }
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => Ok(super::bearer_token(token)),
        _ if text.is_empty() => Err("the token is empty"),
        _ => Ok(super::bearer_token(text)),
    }
}
