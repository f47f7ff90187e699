//! The descriptor in the path of a request, and its spellings.

use std::time::Duration;

use axum::http::Uri;
use ipnet::IpNet;
use percent_encoding::percent_decode_str;

use crate::{
    decide::{Decider, Forms},
    forms::{DEFAULT_PREFIX, Form, in_forms},
    notation,
    proto::Entry,
    rules::parse_range,
};

use super::{AdminError, MAX_URI_LEN};

/// The key under which Envoy and mappings send a client's network.
pub(super) const MASKED: &[u8] = b"masked_remote_address";

/// The descriptor that a request names.
pub(super) struct Target {
    pub(super) domain: String,
    pub(super) entries: Vec<Entry>,
    /// All spellings in which a proxy may send the entries, the most likely one first.
    pub(super) spellings: Vec<Spelling>,
}

/// The entries of a request, and their forms. Without forms, they meet the rules as they are written.
#[derive(Clone)]
pub(super) struct Spelling {
    pub(super) entries: Vec<Entry>,
    pub(super) forms: Vec<Form>,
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
        Ok(Self { spellings: spellings(&domain, &entries, decider), domain, entries })
    }

    /// Returns the keys for the log. Values may be secrets, such as API keys.
    pub(super) fn keys(&self) -> Vec<impl std::fmt::Debug> {
        self.entries.iter().map(|entry| String::from_utf8_lossy(&entry.key)).collect()
    }

    /// Returns the spellings that a ban covers. They are the same on each instance, whichever mappings it has seen.
    pub(super) fn banned(&self) -> impl Iterator<Item = &[Entry]> {
        self.spellings.iter().filter(|spelling| spelling.forms.is_empty()).map(|spelling| &*spelling.entries)
    }

    /// Returns the time until no spelling is banned any more, if one is.
    pub(super) fn ban_left(&self, decider: &Decider) -> Option<Duration> {
        self.banned().filter_map(|entries| decider.ban_left(&self.domain, entries)).max()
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
pub(super) fn spellings(domain: &str, entries: &[Entry], decider: &Decider) -> Vec<Spelling> {
    let mapped = decider.rules().with_known_keys(domain, entries);
    let Forms { forms, are_in_use } = decider.forms_of(domain, &mapped);
    let usual = |entry: &Entry| match parse_range(&entry.value) {
        Some(range) if is_address(range) && entry.key != MASKED => Entry::new(&entry.key, range.addr().to_string()),
        Some(range) => Entry::new(&entry.key, range.to_string()),
        None => entry.clone(),
    };
    let convert = |forms: &[Form]| Vec::from_iter(in_forms(&mapped, forms).iter().map(usual));
    // A mapping may read an address under any key.
    let assumed = |entry: &Entry| match Form::usual_for(entry) {
        Form::Text => Form::Network(DEFAULT_PREFIX),
        form => form,
    };
    let mut as_written = vec![entries.to_vec(), entries.iter().map(usual).collect()];
    as_written.push(convert(&Vec::from_iter(mapped.iter().map(assumed))));
    as_written.dedup();
    let mut spellings = Vec::from_iter(as_written.into_iter().map(|entries| Spelling { entries, forms: Vec::new() }));
    let normal = Spelling { entries: convert(&forms), forms };
    let is_mapped = normal.forms.iter().any(|form| *form != Form::Text);
    if is_mapped {
        spellings.insert(if are_in_use { 0 } else { spellings.len() }, normal);
    }
    spellings
}

pub(super) fn is_address(range: IpNet) -> bool {
    range.prefix_len() == range.max_prefix_len()
}
