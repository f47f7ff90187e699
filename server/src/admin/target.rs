//! The descriptor in the path of a request, and its spellings.

use std::time::Duration;

use axum::http::Uri;
use ipnet::IpNet;
use percent_encoding::percent_decode_str;

use crate::{decide::Decider, forward_auth::normal_form, notation, proto::Entry, rules::parse_range};

use super::{AdminError, MAX_URI_LEN};

/// The key under which Envoy and mappings send a client's network.
pub(super) const MASKED: &[u8] = b"masked_remote_address";

/// The descriptor that a request names.
pub(super) struct Target {
    pub(super) domain: String,
    pub(super) entries: Vec<Entry>,
    /// All spellings in which a proxy may send the entries. Their own comes first.
    pub(super) spellings: Vec<Vec<Entry>>,
}

impl Target {
    /// Parses a path that starts with `route`.
    pub(super) async fn of(uri: &Uri, route: &'static str, decider: &Decider) -> Result<Self, AdminError> {
        let (domain, entries) = below(uri, route)?.split_once('/').ok_or(AdminError::Path(route))?;
        let domain = known_domain(domain, decider)?;
        let entries = notation::decode(entries).filter(|entries| entries.iter().all(|entry| !entry.key.is_empty()));
        let entries = entries.ok_or(AdminError::Path(route))?;
        // A new instance does not know the counts and bans of the cluster yet.
        decider.limiter().ready().await;
        Ok(Self { domain, spellings: spellings(&entries), entries })
    }

    /// Returns the keys for the log. Values may be secrets, such as API keys.
    pub(super) fn keys(&self) -> Vec<impl std::fmt::Debug> {
        self.entries.iter().map(|entry| String::from_utf8_lossy(&entry.key)).collect()
    }

    /// Returns the time until no spelling is banned any more, if one is.
    pub(super) fn ban_left(&self, decider: &Decider) -> Option<Duration> {
        self.spellings.iter().filter_map(|entries| decider.ban_left(&self.domain, entries)).max()
    }
}

/// Returns the rest of a path that starts with `route`.
pub(super) fn below<'a>(uri: &'a Uri, route: &'static str) -> Result<&'a str, AdminError> {
    let length = uri.path_and_query().map_or(0, |text| text.as_str().len());
    if length > MAX_URI_LEN {
        return Err(AdminError::Length(length));
    }
    uri.path().strip_prefix(route).ok_or(AdminError::Path(route))
}

/// Decodes the domain in a path.
pub(super) fn known_domain(text: &str, decider: &Decider) -> Result<String, AdminError> {
    let domain = percent_decode_str(text).decode_utf8_lossy().into_owned();
    if decider.has_domain(&domain) { Ok(domain) } else { Err(AdminError::Domain(domain)) }
}

/// Returns the entries as they are written, with each address in its usual spelling, and in the normal form of forward
/// authentication. That form includes an IPv6 client's whole network.
fn spellings(entries: &[Entry]) -> Vec<Vec<Entry>> {
    let spell = |entry: &Entry, is_normal: bool| {
        let range = parse_range(&entry.value);
        let normal = normal_form(&entry.key, &entry.value).filter(|_| is_normal && range.is_none_or(is_address));
        let value = normal.map_or_else(|| entry.value.clone(), Into::into);
        match parse_range(&value) {
            Some(range) if is_address(range) && entry.key != MASKED => Entry::new(&entry.key, range.addr().to_string()),
            Some(range) => Entry::new(&entry.key, range.to_string()),
            None => Entry::new(&entry.key, value),
        }
    };
    let [usual, normal] = [false, true].map(|is_normal| entries.iter().map(|entry| spell(entry, is_normal)).collect());
    let mut spellings = vec![entries.to_vec(), usual, normal];
    spellings.dedup();
    spellings
}

pub(super) fn is_address(range: IpNet) -> bool {
    range.prefix_len() == range.max_prefix_len()
}
