//! Refusals: the reasons for refusing a request, and the responses to refused requests.

mod grpc;

use std::{error::Error, fmt::Write as _, sync::Once};

use bytes::Bytes;
use http::{
    HeaderMap, HeaderValue, Method, Response, StatusCode, Version,
    header::{CACHE_CONTROL, CONNECTION, CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE},
};

use crate::bucket::{Decision, Reason};

use super::{
    grpc::content_type,
    head::RequestHead,
    headers::{name, whole_seconds},
    key::KeyError,
};

const PROBLEM_JSON: HeaderValue = HeaderValue::from_static("application/problem+json");
const QUOTA_EXCEEDED: &str = "https://iana.org/assignments/http-problem-types#quota-exceeded";
const QUOTA_EXCEEDED_TITLE: &str = "Request cannot be satisfied as assigned quota has been exceeded";
/// The `type` in a JSON error body when the HTTP status alone explains the error (RFC 9457, section 4.2.1).
const BLANK: &str = "about:blank";

/// A user's function that creates the response to a refused request.
pub(super) type RefusalFn = dyn Fn(&RequestHead<'_>, &Refusal<'_>) -> Response<Bytes> + Send + Sync;

/// The reason why a request is refused.
///
/// The function that is passed to [`RateLimitLayer::refuse_with`](super::RateLimitLayer::refuse_with) receives this
/// reason, and creates a response. [`response`](Self::response) creates the default response.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum Refusal<'a> {
    /// A limit refuses the request: status 429, or `RESOURCE_EXHAUSTED` in gRPC. [`reason`](Self::reason) gives the cause.
    #[non_exhaustive]
    Limited {
        /// The limiter's decision, including how long to wait.
        decision: Decision,
    },
    /// The request has no key. The response has the status from [`KeyError::status`], or the closest gRPC status.
    #[non_exhaustive]
    NoKey {
        /// What is missing from the request.
        error: &'a KeyError,
    },
    /// The limiter failed, and the layer is set to [`OnError::Refuse`](super::OnError::Refuse): status 503, or
    /// `UNAVAILABLE` in gRPC.
    #[non_exhaustive]
    Unavailable {
        /// The error of the limiter. The default response does not reveal it.
        error: &'a (dyn Error + Send + Sync),
    },
}

impl<'a> Refusal<'a> {
    pub(super) fn no_key(error: &'a KeyError) -> Self {
        if *error == KeyError::NoPeerAddr {
            // Log only once: this is usually a bug in the server setup, and affects every request.
            static LOGGED: Once = Once::new();
            LOGGED.call_once(|| tracing::error!(%error, "cannot determine client address; refusing request"));
        }
        Self::NoKey { error }
    }

    pub(super) fn unavailable(error: &'a (impl Error + Send + Sync)) -> Self {
        tracing::debug!(%error, "rate limiter unavailable; refusing request");
        Self::Unavailable { error }
    }

    /// Returns why a limit refused the request, or `None` if the request has no key or the limiter failed.
    ///
    /// ```
    /// use http::StatusCode;
    /// use peerlimit::{Limiter, Quota, Reason, http::{RateLimitLayer, key}};
    ///
    /// let limiter = Limiter::local(Quota::per_minute(60));
    /// let layer = RateLimitLayer::new(limiter, key::peer_addr());
    /// let layer = layer.refuse_with(|head, refusal| match refusal.reason() {
    ///     Some(Reason::Blocked) => refusal.response_as(head, StatusCode::FORBIDDEN),
    ///     Some(Reason::CostAboveBurst) => refusal.response_as(head, StatusCode::PAYLOAD_TOO_LARGE),
    ///     _ => refusal.response(head),
    /// });
    /// ```
    #[must_use]
    pub fn reason(&self) -> Option<Reason> {
        self.decision()?.reason()
    }

    /// Returns the status of the default response. Responses to gRPC calls do not use it: they always have status 200.
    #[must_use]
    pub fn status(&self) -> StatusCode {
        match self {
            Self::Limited { .. } => StatusCode::TOO_MANY_REQUESTS,
            Self::NoKey { error } => error.status(),
            Self::Unavailable { .. } => StatusCode::SERVICE_UNAVAILABLE,
        }
    }

    /// Returns the default response: problem details in JSON (RFC 9457), or an empty response with a gRPC status. The
    /// layer then adds [further header fields](super::RateLimitLayer::refuse_with).
    ///
    /// For an exhausted limit, the problem type is `quota-exceeded` of [draft-ietf-httpapi-ratelimit-headers-10,
    /// section 5.1][draft]. The response names the limit:
    ///
    /// ```json
    /// {
    ///   "type": "https://iana.org/assignments/http-problem-types#quota-exceeded",
    ///   "title": "Request cannot be satisfied as assigned quota has been exceeded",
    ///   "status": 429,
    ///   "detail": "Try again in 2 s.",
    ///   "violated-policies": ["users"]
    /// }
    /// ```
    ///
    /// After a ban, a block or an owner's timeout, the type is `about:blank`, and `detail` names that cause.
    ///
    /// gRPC calls, which are detected by their content type, get HTTP status 200 and a `grpc-status` header. For an
    /// exhausted limit, the retry delay is in `grpc-retry-pushback-ms`, and in a `google.rpc.RetryInfo` in
    /// `grpc-status-details-bin`. If a retry cannot succeed, the pushback is -1, which means "do not retry".
    ///
    /// [draft]: https://datatracker.ietf.org/doc/html/draft-ietf-httpapi-ratelimit-headers-10#section-5.1
    #[must_use]
    pub fn response(&self, head: &RequestHead<'_>) -> Response<Bytes> {
        self.response_as(head, self.status())
    }

    /// Returns the default [response](Self::response) with another status, in its head and in its problem details. A
    /// gRPC call gets the closest gRPC status, such as `PERMISSION_DENIED` for 403.
    #[must_use]
    pub fn response_as(&self, head: &RequestHead<'_>, status: StatusCode) -> Response<Bytes> {
        match content_type(head.headers()) {
            Some(content_type) => grpc::response(self, status, content_type.clone()),
            None => problem(self, status),
        }
    }

    /// Returns the response of `custom`, or the default one. Adds the header fields of a refusal that it lacks.
    pub(super) fn respond(&self, head: &RequestHead<'_>, custom: Option<&RefusalFn>) -> Response<Bytes> {
        let mut response = custom.map_or_else(|| self.response(head), |respond| respond(head, self));
        let headers = response.headers_mut();
        self.write_retry_after(headers);
        // A shared cache would give one client's refusal to other clients. gRPC calls are not cached, but any client
        // can send their content type with a `GET`.
        if head.method() != Method::POST || content_type(head.headers()).is_none() {
            headers.entry(CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
        }
        // hyper may close the connection because the body is unread, so a proxy must not reuse it for another client.
        if head.version() < Version::HTTP_2 && head.announces_body() {
            headers.entry(CONNECTION).or_insert(HeaderValue::from_static("close"));
        }
        response
    }

    /// Sets `Retry-After` in seconds, rounded up, if a retry can succeed. Keeps an existing value.
    fn write_retry_after(&self, headers: &mut HeaderMap) {
        if let Some(wait) = self.decision().and_then(|decision| decision.retry_after) {
            headers.entry(RETRY_AFTER).or_insert_with(|| whole_seconds(wait).into());
        }
    }

    /// Returns the sentence that explains the refusal to the client.
    fn detail(&self) -> String {
        match self {
            Self::Limited { decision } => {
                let cause = match decision.reason() {
                    Some(Reason::TooManyInFlight) => {
                        return "Too many requests are in progress. Try again when one has ended.".into();
                    }
                    Some(Reason::Blocked) => return "This client is blocked.".into(),
                    Some(Reason::Banned) => "This client is banned. ",
                    Some(Reason::OwnerTimeout) => "The rate limiter is unavailable. ",
                    Some(Reason::OverQuota | Reason::CostAboveBurst | Reason::RefusesAll) | None => "",
                };
                match decision.retry_after {
                    Some(wait) => format!("{cause}Try again in {} s.", whole_seconds(wait)),
                    None => format!("{cause}The limit never allows this request."),
                }
            }
            // Do not reveal the details of a server error to the client.
            Self::NoKey { error } if error.status().is_server_error() => {
                "The server cannot tell its clients apart.".into()
            }
            Self::NoKey { error } => format!("This request cannot be counted: {error}."),
            Self::Unavailable { .. } => "The rate limiter is unavailable.".into(),
        }
    }

    fn decision(&self) -> Option<&Decision> {
        if let Self::Limited { decision } = self { Some(decision) } else { None }
    }
}

/// Returns a refusal as problem details in JSON (RFC 9457).
fn problem(refusal: &Refusal<'_>, status: StatusCode) -> Response<Bytes> {
    let mut response = Response::new(Bytes::from(problem_json(refusal, status)));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, PROBLEM_JSON);
    if status == StatusCode::UNAUTHORIZED {
        // A response with status 401 must name an authentication scheme (RFC 9110, section 15.5.2).
        response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    response
}

fn problem_json(refusal: &Refusal<'_>, status: StatusCode) -> String {
    let has_other_cause = matches!(refusal.reason(), Some(Reason::Banned | Reason::Blocked | Reason::OwnerTimeout));
    let (kind, title) = match refusal {
        Refusal::Limited { .. } if !has_other_cause => (QUOTA_EXCEEDED, QUOTA_EXCEEDED_TITLE),
        _ => (BLANK, status.canonical_reason().unwrap_or("Refused")),
    };
    let mut json = format!(r#"{{"type":"{kind}","title":"{title}","status":{},"detail":"#, status.as_u16());
    push_string(&mut json, &refusal.detail());
    if let Some(decision) = refusal.decision() {
        json.push_str(r#","violated-policies":["#);
        push_string(&mut json, &name(decision.policy));
        json.push(']');
    }
    json.push('}');
    json
}

/// Appends `text` as a JSON string, with quotes and escapes (RFC 8259, section 7).
fn push_string(json: &mut String, text: &str) {
    json.push('"');
    for char in text.chars() {
        match char {
            '"' | '\\' => json.extend(['\\', char]),
            '\0'..='\x1f' => {
                let _infallible = write!(json, "\\u{:04x}", u32::from(char));
            }
            _ => json.push(char),
        }
    }
    json.push('"');
}

#[cfg(test)]
mod tests;
