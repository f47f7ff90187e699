use axum::http::{HeaderName, header::{AUTHORIZATION, CONTENT_TYPE}};
use axum::{Router, extract::ConnectInfo, routing::get};
use peerlimit::{Limiter, http::{RateLimitLayer, key}};
use std::net::SocketAddr;
use tower_http::cors::{Any, CorsLayer};

fn app(limiter: Limiter) -> Router {
    let cors = CorsLayer::new().allow_origin(Any);
    let cors = cors.allow_headers([AUTHORIZATION, CONTENT_TYPE]).expose_headers([
        HeaderName::from_static("ratelimit-policy"),
        HeaderName::from_static("ratelimit"),
        HeaderName::from_static("retry-after"),
    ]);
    let by_address = key::peer_addr_from(|peer: &ConnectInfo<SocketAddr>| peer.ip());
    // The layer that is added last is the outermost.
    Router::new()
        .route("/", get(|| async { "hello" }))
        .layer(RateLimitLayer::new(limiter, by_address))
        .layer(cors)
}
