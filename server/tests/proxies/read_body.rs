use axum::{Router, body::Bytes, extract::Request};
use axum::{http::request::Parts, middleware::map_request};

/// Call this after adding the limits. `Bytes` accepts 2 MB, or what an outer
/// `DefaultBodyLimit` sets.
fn read_bodies_first(app: Router) -> Router {
    app.layer(map_request(async |head: Parts, body: Bytes| {
        Request::from_parts(head, axum::body::Body::from(body))
    }))
}
