//! The keys of clients, as rules in a file name them.

use std::net::IpAddr;

use serde::Deserialize;

use crate::keys::KeyKind;

/// How the keys in a scope's rules are written: the setting `keys`.
#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Notation {
    Text,
    Address,
    BearerToken,
    Hex,
}

impl Notation {
    pub(super) fn kind(self) -> KeyKind {
        match self {
            Self::Text | Self::Hex => KeyKind::Text,
            Self::Address => KeyKind::Address,
            Self::BearerToken => KeyKind::BearerToken,
        }
    }
}

/// Returns the bytes of a key, unless its rule would miss the clients that are meant. The error does not contain the key.
pub(super) fn parse(notation: Option<Notation>, text: &str) -> Result<Vec<u8>, &'static str> {
    let is_network = || text.split_once('/').is_some_and(|(ip, _)| ip.parse::<IpAddr>().is_ok());
    match notation {
        None if is_network() && KeyKind::Address.parse(text).is_err() => {
            Err("rules cannot name this network, only one IPv4 address or an IPv6 /64; for text, set keys = \"text\"")
        }
        None if text.starts_with("sha256:") && KeyKind::BearerToken.parse(text).is_err() => {
            Err("sha256: must be followed by 64 hexadecimal digits; for other keys than tokens, set keys = \"text\"")
        }
        None => Ok(text.into()),
        Some(Notation::BearerToken) if is_doubtful_token(text) => {
            Err("the token has a space, a comma, a semicolon or a placeholder, and files expand no variables; \
                 give each token an entry of its own, or write it as sha256: and its hash")
        }
        Some(Notation::Hex) => data_encoding::HEXLOWER_PERMISSIVE
            .decode(text.trim().as_bytes())
            .or(Err("the key must be an even number of hexadecimal digits")),
        Some(notation) => notation.kind().parse(text),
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
