//! The admin port, which sets, shows and lifts bans: `PUT /bans/web/remote_address=203.0.113.7?duration=1h`.

use std::{sync::Arc, time::Duration};

use axum::{
    Router,
    extract::State,
    http::{StatusCode, Uri},
    response::{IntoResponse, Response},
    routing::get,
};
use ipnet::IpNet;
use peerlimit::BanError;
use percent_encoding::percent_decode_str;

use crate::{decide::Decider, forward_auth::normal_form, proto::Entry, rules::parse_range};

/// Maximum length of a request's path and query, in bytes.
const MAX_URI_LEN: usize = 8_192;
/// The key under which Envoy sends a client's network.
const MASKED: &[u8] = b"masked_remote_address";

pub(crate) fn router(decider: Arc<Decider>) -> Router {
    // No route uses `POST`, which any web page could send to a loopback port.
    Router::new().route("/bans/{*descriptor}", get(show).put(ban).delete(unban)).with_state(decider)
}

#[derive(Debug, thiserror::Error)]
enum AdminError {
    #[error("the URL must have at most {MAX_URI_LEN} bytes, got {0}")]
    Length(usize),
    #[error("expected /bans/DOMAIN/KEY=VALUE, with commas between further entries")]
    Path,
    #[error("no rule file has the domain {0:?}")]
    Domain(String),
    #[error(
        "{0} is a range, but a ban applies to one IPv4 address or one /64 network of IPv6; to refuse a range, give it \
         a rule with `requests_per_unit: 0`"
    )]
    Range(IpNet),
    #[error("expected one query parameter, such as duration=1h")]
    NoDuration,
    #[error("invalid duration {0:?}: {1}")]
    Duration(String, humantime::DurationError),
    #[error("the descriptor is not banned")]
    NotBanned,
    #[error(transparent)]
    Ban(#[from] BanError),
}

impl IntoResponse for AdminError {
    fn into_response(self) -> Response {
        let status = match self {
            Self::Length(_) => StatusCode::URI_TOO_LONG,
            Self::NotBanned => StatusCode::NOT_FOUND,
            Self::Ban(BanError::Full { .. }) => StatusCode::INSUFFICIENT_STORAGE,
            _ => StatusCode::BAD_REQUEST,
        };
        (status, format!("{self}\n")).into_response()
    }
}

/// The descriptor that a request names.
struct Target {
    domain: String,
    entries: Vec<Entry>,
    /// All spellings in which a proxy may send the entries, including their own.
    spellings: Vec<Vec<Entry>>,
}

impl Target {
    async fn of(uri: &Uri, decider: &Decider) -> Result<Self, AdminError> {
        let length = uri.path_and_query().map_or(0, |text| text.as_str().len());
        if length > MAX_URI_LEN {
            return Err(AdminError::Length(length));
        }
        let (domain, entries) =
            uri.path().strip_prefix("/bans/").and_then(|rest| rest.split_once('/')).ok_or(AdminError::Path)?;
        let decode = |text| percent_decode_str(text).collect::<Vec<u8>>();
        let entry = |text| str::split_once(text, '=').filter(|(key, _)| !key.is_empty()).ok_or(AdminError::Path);
        let entries =
            entries.split(',').map(|text| entry(text).map(|(key, value)| Entry::new(decode(key), decode(value))));
        let domain = String::from_utf8_lossy(&decode(domain)).into_owned();
        if !decider.has_domain(&domain) {
            return Err(AdminError::Domain(domain));
        }
        let entries: Vec<_> = entries.collect::<Result<_, _>>()?;
        // A new instance does not know the bans of the cluster yet.
        decider.limiter().ready().await;
        Ok(Self { domain, spellings: spellings(&entries), entries })
    }

    /// Returns whether the rules have an item for these keys, whatever the values are.
    fn has_known_keys(&self, decider: &Decider) -> bool {
        let rules = decider.rules();
        let mut levels = Vec::from_iter(rules.domain(&self.domain));
        for entry in &self.entries {
            levels = levels.iter().flat_map(|level| level.items(&entry.key)).map(|(_, node)| &node.next).collect();
        }
        !levels.is_empty()
    }

    /// Returns the keys for the log. Values may be secrets, such as API keys.
    fn keys(&self) -> Vec<impl std::fmt::Debug> {
        self.entries.iter().map(|entry| String::from_utf8_lossy(&entry.key)).collect()
    }

    fn time_left(&self, decider: &Decider) -> Result<String, AdminError> {
        let left = self.spellings.iter().filter_map(|entries| decider.ban_left(&self.domain, entries)).max();
        let left = left.ok_or(AdminError::NotBanned)?;
        Ok(format!("banned for {} s\n", left.as_millis().div_ceil(1_000)))
    }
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

fn is_address(range: IpNet) -> bool {
    range.prefix_len() == range.max_prefix_len()
}

/// Returns whether a value is a wildcard, or is no client's address although its key calls for one.
fn is_unlikely(entry: &Entry) -> bool {
    let is_client = parse_range(&entry.value).is_some_and(|range| is_address(range) || range.prefix_len() == 64);
    entry.value.contains(&b'*') || (entry.key.ends_with(b"remote_address") && !is_client)
}

async fn show(State(decider): State<Arc<Decider>>, uri: Uri) -> Result<String, AdminError> {
    Target::of(&uri, &decider).await?.time_left(&decider)
}

async fn ban(State(decider): State<Arc<Decider>>, uri: Uri) -> Result<String, AdminError> {
    let (target, duration) = (Target::of(&uri, &decider).await?, duration(&uri)?);
    let mut ranges = target.entries.iter().filter(|it| it.key != MASKED).filter_map(|it| parse_range(&it.value));
    if let Some(range) = ranges.find(|range| !is_address(*range) && range.prefix_len() != 64) {
        return Err(AdminError::Range(range));
    }
    target.spellings.iter().try_for_each(|entries| decider.ban(&target.domain, entries, duration))?;
    tracing::info!(domain = ?target.domain, keys = ?target.keys(), ?duration, "descriptor banned");
    // An earlier ban may end later than this one. A very short ban may have ended already.
    let mut answer = target.time_left(&decider).unwrap_or_else(|_| "banned for 0 s\n".into());
    if !target.has_known_keys(&decider) {
        tracing::warn!(domain = ?target.domain, keys = ?target.keys(), "no rule has the keys of the ban");
        answer += "warning: no rule has these keys; the ban applies only if a proxy sends exactly this descriptor\n";
    }
    if target.entries.iter().any(is_unlikely) {
        tracing::warn!(domain = ?target.domain, keys = ?target.keys(), "a value of the ban names no single client");
        answer += "warning: a value names no single client; the ban applies only if a proxy sends exactly this text\n";
    }
    Ok(answer)
}

async fn unban(State(decider): State<Arc<Decider>>, uri: Uri) -> Result<&'static str, AdminError> {
    let target = Target::of(&uri, &decider).await?;
    let was_banned = target.time_left(&decider);
    // Also without a known ban, because a peer's ban may still be on its way.
    target.spellings.iter().try_for_each(|entries| decider.unban(&target.domain, entries))?;
    was_banned?;
    tracing::info!(domain = ?target.domain, keys = ?target.keys(), "ban lifted");
    Ok("ban lifted\n")
}

fn duration(uri: &Uri) -> Result<Duration, AdminError> {
    let mut parameters = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
    match (parameters.next(), parameters.next()) {
        (Some((name, text)), None) if name == "duration" => {
            humantime::parse_duration(&text).map_err(|error| AdminError::Duration(text.into(), error))
        }
        _ => Err(AdminError::NoDuration),
    }
}
