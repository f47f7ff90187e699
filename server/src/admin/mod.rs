//! The admin port: bans, counts, the top descriptors, and the state of the cluster.

pub(crate) mod bans;
pub(crate) mod counts;
pub(crate) mod status;
mod target;

use std::{sync::Arc, time::Duration};

use axum::{
    Router,
    http::{StatusCode, Uri, header::CONTENT_TYPE},
    response::{IntoResponse, Response},
    routing::{get, put},
};
use ipnet::IpNet;
use peerlimit::{BanError, OwnerTimeout, ScopeError};
use serde::Serialize;

use crate::{
    decide::{MAX_LISTED, RequestError},
    monitoring::Monitor,
    quoted,
};

/// Maximum length of a request's path and query, in bytes.
const MAX_URI_LEN: usize = 8_192;
const SHADOW_MODE: &str = "the server is in shadow mode, and refuses nothing";

pub(crate) fn router(monitor: &Arc<Monitor>) -> Router {
    // No route uses `POST`, which any web page could send to a loopback port.
    Router::new()
        .route("/bans/{*descriptor}", get(bans::show).put(bans::ban).delete(bans::unban))
        .route("/counts/{*descriptor}", get(counts::show).delete(counts::reset))
        .route("/top/{*domain}", get(counts::top))
        .route("/status", get(status::show))
        .route("/ready/counts", get(status::ready))
        .route("/waive-counts", put(status::waive_counts))
        .with_state(Arc::clone(monitor))
}

#[derive(Debug, thiserror::Error)]
enum AdminError {
    #[error("the URL must have at most {MAX_URI_LEN} bytes, got {0}")]
    Length(usize),
    #[error("expected {0}DOMAIN/KEY=VALUE, with commas between further entries")]
    Path(&'static str),
    #[error("no rule file has the domain {0:?}")]
    Domain(String),
    #[error(
        "{0} is a range, but a ban applies to one IPv4 address or one /64 network of IPv6; to refuse a range, give it \
         a rule with `requests_per_unit: 0`"
    )]
    Range(IpNet),
    #[error("expected one query parameter, such as duration=1h")]
    NoDuration,
    #[error("duration: {0}")]
    Duration(String),
    #[error("the only query parameter is `{0}`, and it may appear once")]
    Query(&'static str),
    #[error("limit is {}, must be such as 1000/month or 5/15minute", quoted(.0))]
    Limit(String),
    #[error("count is {}, must be from 1 to {MAX_LISTED}", quoted(.0))]
    Count(String),
    #[error("the descriptor is not banned")]
    NotBanned,
    #[error("the descriptor has no count: {0}")]
    NoCount(String),
    #[error("the domain tracks no descriptors; give its rules `detailed_metric: true`, or set --track-top")]
    NotTracked,
    #[error("the count may not have been reset: {0}")]
    Timeout(#[from] OwnerTimeout),
    #[error(transparent)]
    Ban(#[from] BanError),
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error(transparent)]
    Scope(#[from] ScopeError),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
}

impl IntoResponse for AdminError {
    fn into_response(self) -> Response {
        let status = match self {
            Self::Length(_) => StatusCode::URI_TOO_LONG,
            Self::NotBanned | Self::NoCount(_) | Self::NotTracked => StatusCode::NOT_FOUND,
            Self::Ban(BanError::Full { .. }) => StatusCode::INSUFFICIENT_STORAGE,
            Self::Timeout(_) => StatusCode::GATEWAY_TIMEOUT,
            Self::Request(RequestError::Internal(_)) | Self::Scope(_) | Self::Json(_) => {
                StatusCode::INTERNAL_SERVER_ERROR
            }
            _ => StatusCode::BAD_REQUEST,
        };
        (status, format!("{self}\n")).into_response()
    }
}

type Answer = Result<Response, AdminError>;

fn json(value: &impl Serialize) -> Answer {
    Ok(([(CONTENT_TYPE, "application/json")], serde_json::to_string(value)? + "\n").into_response())
}

fn parameters(uri: &Uri) -> form_urlencoded::Parse<'_> {
    form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes())
}

/// Returns the value of a route's only query parameter, which is optional.
fn parameter(uri: &Uri, name: &'static str) -> Result<Option<String>, AdminError> {
    let mut parameters = parameters(uri);
    match (parameters.next(), parameters.next()) {
        (None, _) => Ok(None),
        (Some((given, value)), None) if given == name => Ok(Some(value.into())),
        _ => Err(AdminError::Query(name)),
    }
}

/// Rounds up.
fn seconds(time: Duration) -> u64 {
    time.as_secs() + u64::from(time.subsec_nanos() != 0)
}
