//! Forward authentication for nginx, Caddy and Traefik: the proxy describes a request, and gets a status for it.

mod fields;
mod mapping;
mod request;

use std::{
    collections::HashMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use axum::{
    Router,
    extract::{Request, State},
    http::{HeaderName, StatusCode},
    response::{IntoResponse as _, Response},
    routing::any,
};
use parking_lot::RwLock;
use peerlimit::http::RequestHead;

use crate::{
    decide::{Counting, Decider, RequestError},
    proto::{Descriptor, Entry},
    quoted,
    rules::{Level, RuleSet},
};

use fields::Fields;
use mapping::{Mapping, MappingError, Part};
use request::ValueError;

/// The most mappings that are cached and compared with the rules. Others are parsed for each request.
const MAX_MAPPINGS: usize = 1_024;
/// Contains the status for the client when nginx gets a 403.
const REAL_STATUS: HeaderName = HeaderName::from_static("peerlimit-status");

pub(crate) fn router(decider: Arc<Decider>) -> Router {
    let service =
        Service { decider, mappings: RwLock::default(), fields: Fields::default(), faults: AtomicU64::new(0) };
    // The mapping is in the path, because Caddy appends the client's query to the URL.
    Router::new()
        .route("/forward_auth/{*mapping}", any(forward_auth))
        .route("/auth_request/{*mapping}", any(auth_request))
        .with_state(Arc::new(service))
}

async fn forward_auth(State(service): State<Arc<Service>>, request: Request) -> Response {
    service.answer(&request.map(drop)).await.unwrap_or_else(|error| service.report(&error))
}

/// Refuses with 403, because nginx turns all other refusals into a 500.
async fn auth_request(service: State<Arc<Service>>, request: Request) -> Response {
    let mut response = forward_auth(service, request).await;
    if response.status().is_client_error() {
        let status = std::mem::replace(response.status_mut(), StatusCode::FORBIDDEN);
        response.headers_mut().insert(REAL_STATUS, status.as_u16().into());
    }
    response
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Mapping(#[from] MappingError),
    #[error("no rule file has the domain {}", quoted(.0))]
    Domain(String),
    #[error(transparent)]
    Value(#[from] ValueError),
    #[error(transparent)]
    Request(#[from] RequestError),
}

struct Service {
    decider: Arc<Decider>,
    mappings: RwLock<Mappings>,
    fields: Fields,
    /// The number of requests that failed because of a proxy's configuration. It guards no other data.
    faults: AtomicU64,
}

/// The mappings that have been compared with one version of the rules.
#[derive(Default)]
struct Mappings {
    rules: Weak<RuleSet>,
    by_text: HashMap<String, Arc<Mapping>>,
}

impl Service {
    async fn answer(&self, request: &Request<()>) -> Result<Response, Error> {
        let mapping = self.mapping(request.uri().path().splitn(3, '/').nth(2).unwrap_or_default())?;
        let head = RequestHead::of(request);
        let entry = |part: &Part| Ok(Entry { key: part.key.clone(), value: part.source.read(&head)? });
        let descriptor = |parts: &Vec<Part>| parts.iter().map(entry).collect::<Result<_, _>>().map(Descriptor::new);
        let descriptors = mapping.descriptors.iter().map(descriptor).collect::<Result<Vec<_>, ValueError>>()?;

        let verdict = self.decider.decide(&mapping.domain, &descriptors, 1, Counting::Admitted).await?;
        let mut response = if verdict.allowed {
            Response::default()
        } else {
            (StatusCode::TOO_MANY_REQUESTS, "Too Many Requests\n").into_response()
        };
        self.fields.write(&verdict, response.headers_mut());
        Ok(response)
    }

    fn mapping(&self, text: &str) -> Result<Arc<Mapping>, Error> {
        let rules = self.decider.rules();
        let is_current = |mappings: &Mappings| mappings.rules.as_ptr() == Arc::as_ptr(&rules);
        if let Some(mapping) =
            Some(self.mappings.read()).filter(|it| is_current(it)).and_then(|it| it.by_text.get(text).cloned())
        {
            return Ok(mapping);
        }
        let mapping = Arc::new(Mapping::parse(text)?);
        // Admitting these requests would hide a misspelt domain.
        let level = rules.domain(&mapping.domain).ok_or_else(|| Error::Domain(mapping.domain.clone()))?;
        let is_new = {
            let mut mappings = self.mappings.write();
            if !is_current(&mappings) {
                *mappings = Mappings { rules: Arc::downgrade(&rules), by_text: HashMap::new() };
            }
            mappings.by_text.len() < MAX_MAPPINGS
                && mappings.by_text.insert(text.into(), Arc::clone(&mapping)).is_none()
        };
        if is_new {
            mapping.descriptors.iter().for_each(|parts| warn_of_mismatches(text, parts, level));
        }
        Ok(mapping)
    }

    /// Counts an error, and returns its response. Logs the 1st, 10th, 100th fault of a proxy, and so on.
    #[cold]
    fn report(&self, error: &Error) -> Response {
        let is_client_error = matches!(error, Error::Value(error) if !matches!(error, ValueError::NotForwarded(_)));
        let status = if is_client_error { StatusCode::BAD_REQUEST } else { StatusCode::INTERNAL_SERVER_ERROR };
        metrics::counter!("peerlimit_server_forward_auth_errors_total", "status" => status.as_u16().to_string())
            .increment(1);
        if !is_client_error {
            let count = self.faults.fetch_add(1, Relaxed) + 1;
            if count == 10_u64.pow(count.ilog10()) {
                tracing::error!(%error, count, "cannot apply the proxy's mapping; answering with 500");
            }
        }
        (status, format!("{error}\n")).into_response()
    }
}

/// Logs a warning if a descriptor can match no rule, or if a rule on its way has a value that no request can have.
fn warn_of_mismatches(mapping: &str, parts: &[Part], top: &Level) {
    let (mut levels, mut has_rule) = (vec![top], false);
    for part in parts {
        let items: Vec<_> = levels.iter().flat_map(|level| level.items(&part.key)).collect();
        let mut misspelt = items.iter().filter_map(|(value, _)| *value).filter(|value| !part.source.can_match(value));
        if let Some(value) = misspelt.next() {
            let (value, others) = (quoted(&String::from_utf8_lossy(value)), misspelt.count());
            tracing::warn!(?mapping, %value, others, "rule never applies; write its value in the normal form");
        }
        has_rule = items.iter().any(|(_, node)| node.rule.is_some());
        levels = items.iter().map(|(_, node)| &node.next).collect();
    }
    if !has_rule {
        let keys: Vec<_> = parts.iter().map(|part| String::from_utf8_lossy(&part.key)).collect();
        tracing::warn!(?mapping, ?keys, "no rule has the keys of this descriptor; not limiting it");
    }
}
