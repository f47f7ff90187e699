//! The keys of clients, as rules in a file name them.

use std::net::IpAddr;

use serde::Deserialize;

/// How the keys in a scope's rules are written: the setting `keys`.
#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum KeyKind {
    Text,
    Address,
    BearerToken,
    Hex,
}

/// Like [`parse`], but refuses a token that a template has left behind. Its rule would miss the tokens that are meant.
pub(super) fn parse_entry(kind: Option<KeyKind>, text: &str) -> Result<Vec<u8>, &'static str> {
    if matches!(kind, Some(KeyKind::BearerToken)) && is_doubtful_token(text) {
        return Err("the token has a space, a comma, a semicolon or a placeholder, and files expand no variables; \
                    give each token an entry of its own, or write it as sha256: and its hash");
    }
    parse(kind, text)
}

/// Returns the bytes of a key. The error does not contain the key.
pub(super) fn parse(kind: Option<KeyKind>, text: &str) -> Result<Vec<u8>, &'static str> {
    match kind {
        // As text, the rule would silently miss every request that the middleware keys by its address.
        None if text.split('/').next().is_some_and(|ip| ip.parse::<IpAddr>().is_ok()) => Err(
            "the key is an IP address; set keys = \"address\" for the middleware's address keys, or else keys = \"text\"",
        ),
        None if text.strip_prefix("sha256:").is_some_and(|digits| hash(digits.trim_end()).is_none()) => {
            Err("sha256: must be followed by 64 hexadecimal digits; for other keys than tokens, set keys = \"text\"")
        }
        None | Some(KeyKind::Text) => Ok(text.into()),
        Some(KeyKind::Hex) => hex(text.trim()).ok_or("the key must be an even number of hexadecimal digits"),
        #[cfg(feature = "tower")]
        Some(KeyKind::Address) => address(text.trim()),
        #[cfg(feature = "tower")]
        Some(KeyKind::BearerToken) => bearer_token(text.trim()),
        #[cfg(not(feature = "tower"))]
        Some(KeyKind::Address | KeyKind::BearerToken) => Err("keys of the middleware need the feature `tower`"),
    }
}

/// Returns whether a key is probably several bearer tokens, or the placeholder of a token.
fn is_doubtful_token(text: &str) -> bool {
    let token = match text.trim().split_once([':', ' ']) {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => token.trim(),
        _ => text.trim(),
    };
    token.contains(|char: char| matches!(char, ',' | ';' | '$' | '{' | '<') || char.is_whitespace())
}

fn hex(text: &str) -> Option<Vec<u8>> {
    data_encoding::HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok()
}

fn hash(digits: &str) -> Option<Vec<u8>> {
    hex(digits).filter(|hash| hash.len() == 32)
}

#[cfg(feature = "tower")]
fn address(text: &str) -> Result<Vec<u8>, &'static str> {
    let (ip, prefix) = text.split_once('/').map_or((text, None), |(ip, prefix)| (ip, Some(prefix)));
    let ip = ip.trim_matches(['[', ']']).parse().map_err(|_| "the key must be an IP address, without a port")?;
    match (ip, prefix) {
        (_, None) | (IpAddr::V4(_), Some("32")) | (IpAddr::V6(_), Some("64")) => Ok(crate::http::key::of::addr(ip)),
        _ => Err("a key is one IPv4 address or one IPv6 /64 network; rules cannot name other networks"),
    }
}

#[cfg(feature = "tower")]
fn bearer_token(text: &str) -> Result<Vec<u8>, &'static str> {
    // A token contains no colon and no space (RFC 6750, section 2.1).
    match text.split_once([':', ' ']) {
        Some((scheme, digest)) if scheme.eq_ignore_ascii_case("sha256") => {
            hash(digest).ok_or("sha256: must be followed by 64 hexadecimal digits")
        }
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => Ok(crate::http::key::of::bearer_token(token)),
        _ if text.is_empty() => Err("the token is empty"),
        _ => Ok(crate::http::key::of::bearer_token(text)),
    }
}
