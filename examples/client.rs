//! A client that respects the rate limit of an API:
//! `cargo run --example client`.
//!
//! The API returns 429 above five requests per second. Twenty tasks call it concurrently, and avoid the 429 by waiting
//! for a permit from a client-side limiter first. That limiter covers only this process. To share the limit between
//! replicas, create it with [`Limiter::builder`].

use std::{error::Error, net::SocketAddr, time::Duration};

use axum::{Router, routing::get};
use bytes::Bytes;
use http_body_util::Empty;
use hyper_util::{client::legacy::Client, rt::TokioExecutor};
use peerlimit::{
    Limiter, Quota, Wait,
    http::{RateLimitLayer, key},
};
use tokio::{net::TcpListener, task::JoinSet};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let api = api().await?;
    // Stay slightly below the API's limit, to allow for network jitter.
    let limiter = Limiter::local(Quota::new(9, Duration::from_secs(2))?.burst(4));
    let client = Client::builder(TokioExecutor::new()).build_http();
    let mut tasks = JoinSet::new();
    for _ in 0..20 {
        let (limiter, client) = (limiter.clone(), client.clone());
        tasks.spawn(async move {
            // Wait for a permit, for at most ten seconds. The tasks get permits in order of arrival.
            limiter.until_ready_n("api", 1, Wait::at_most(Duration::from_secs(10))).await?;
            let request = http::Request::get(format!("http://{api}/")).body(Empty::<Bytes>::new())?;
            Ok::<_, Box<dyn Error + Send + Sync>>(client.request(request).await?.status())
        });
    }
    let mut succeeded = 0;
    while let Some(status) = tasks.join_next().await {
        let status = status?.map_err(|error| error.to_string())?;
        succeeded += u32::from(status.is_success());
        println!("{status}");
    }
    println!("{succeeded} of 20 passed");
    Ok(())
}

/// Starts an API that allows five requests a second. Returns its address.
async fn api() -> Result<SocketAddr, Box<dyn Error>> {
    let limits = RateLimitLayer::new(Limiter::local(Quota::per_second(5)), key::same());
    let router = Router::new().route("/", get(|| async { "hello" })).layer(limits);
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let addr = listener.local_addr()?;
    tokio::spawn(async move { axum::serve(listener, router).await });
    Ok(addr)
}
