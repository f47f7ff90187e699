use axum::http::StatusCode;
use peerlimit::{Exact, OnTimeout, RateLimiter as _};

/// `name` must have the form in which the database looks it up. Otherwise, `Ann` and `ann`
/// get five attempts each.
async fn login(
    logins: &Exact,
    name: &str,
    verify: impl AsyncFnOnce() -> Option<bool>,
) -> StatusCode {
    // With `Fail`, a crashed owner causes an error. Its refusal would look like too many
    // wrong passwords.
    let logins = logins.clone().on_timeout(OnTimeout::Fail);
    let Ok((decision, attempt)) = logins.reserve(name.as_bytes(), 1).await else {
        return StatusCode::SERVICE_UNAVAILABLE;
    };
    if !decision.allowed {
        return StatusCode::TOO_MANY_REQUESTS; // `decision.retry_after` is the time to wait
    }
    // If the client disconnects during `verify`, the attempt counts.
    let (cost, status) = match verify().await {
        Some(true) => (0, StatusCode::NO_CONTENT),
        Some(false) => (1, StatusCode::UNAUTHORIZED),
        None => (0, StatusCode::SERVICE_UNAVAILABLE), // no password was compared
    };
    attempt.settle(cost).await;
    status
}
