//! The admin port, which sets, shows and lifts bans: `PUT /bans/web/remote_address=203.0.113.7?duration=1h`.

use std::{sync::Arc, time::Duration};

use axum::{
    Router,
    extract::State,
    http::{StatusCode, Uri},
    response::{IntoResponse, Response},
    routing::get,
};
use peerlimit::BanError;
use percent_encoding::percent_decode_str;

use crate::{decide::Decider, proto::Entry};

/// Maximum length of a request's path and query, in bytes.
const MAX_URI_LEN: usize = 8_192;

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
        let entries = entries.collect::<Result<_, _>>()?;
        // A new instance does not know the bans of the cluster yet.
        decider.limiter().ready().await;
        Ok(Self { domain, entries })
    }

    /// Returns the keys for the log. Values may be secrets, such as API keys.
    fn keys(&self) -> Vec<impl std::fmt::Debug> {
        self.entries.iter().map(|entry| String::from_utf8_lossy(&entry.key)).collect()
    }

    fn time_left(&self, decider: &Decider) -> Result<String, AdminError> {
        let left = decider.ban_left(&self.domain, &self.entries).ok_or(AdminError::NotBanned)?;
        Ok(format!("banned for {} s\n", left.as_millis().div_ceil(1_000)))
    }
}

async fn show(State(decider): State<Arc<Decider>>, uri: Uri) -> Result<String, AdminError> {
    Target::of(&uri, &decider).await?.time_left(&decider)
}

async fn ban(State(decider): State<Arc<Decider>>, uri: Uri) -> Result<String, AdminError> {
    let (target, duration) = (Target::of(&uri, &decider).await?, duration(&uri)?);
    decider.ban(&target.domain, &target.entries, duration)?;
    tracing::info!(domain = ?target.domain, keys = ?target.keys(), ?duration, "descriptor banned");
    // An earlier ban may end later than this one. A very short ban may have ended already.
    Ok(target.time_left(&decider).unwrap_or_else(|_| "banned for 0 s\n".into()))
}

async fn unban(State(decider): State<Arc<Decider>>, uri: Uri) -> Result<&'static str, AdminError> {
    let target = Target::of(&uri, &decider).await?;
    let was_banned = target.time_left(&decider);
    // Also without a known ban, because a peer's ban may still be on its way.
    decider.unban(&target.domain, &target.entries)?;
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
