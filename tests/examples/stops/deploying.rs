use std::time::Duration;

use axum::{Router, extract::Request, http::StatusCode, middleware::map_request, routing::get};
use peerlimit::http::{Limit, RateLimitLayer};
use peerlimit::{DnsDiscoverer, Limiter, Quota, Secrets, Window, keys};
use tokio::{net::TcpListener, signal::unix::{SignalKind, signal}};

/// How long open requests may take after a signal. It must cover the longest request.
const DRAIN: Duration = Duration::from_secs(5);

#[derive(Clone)]
struct Customer(u64);

async fn authenticate(mut request: Request) -> Result<Request, StatusCode> {
    let customer = match request.headers().get("authorization") { // stands for your database
        Some(token) if token == "Bearer ann" => Customer(1),
        _ => return Err(StatusCode::UNAUTHORIZED),
    };
    request.extensions_mut().insert(customer);
    Ok(request)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    tracing_subscriber::fmt::init(); // shows the node's warnings
    let limiter = Limiter::builder(Quota::per_calendar(10_000, Window::Month))
        .cluster("api-production") // give staging another name and other secrets
        .discover(DnsDiscoverer::new(std::env::var("PEERS_DNS")?, 7946))
        .secret(Secrets::from_file("/run/secrets/peerlimit")?)
        .digest_secret(std::fs::read("/run/secrets/peerlimit-digest")?)
        .snapshot_file("/var/lib/api/counts")
        .start_on_thread()?;
    // Create scopes and load their rules here.
    limiter.wait_for_counts().await;

    let months = limiter.clone();
    let by_customer =
        Limit::from_extension(move |c: &Customer| Ok((months.clone(), keys::number(c.0))));
    let app = event_stream()
        .route("/", get(|| async { "hello" }))
        .layer(RateLimitLayer::limits(by_customer))
        .layer(map_request(authenticate));
    let deadline = after_signal(DRAIN)?;
    let stop = after_signal(Duration::ZERO)?;
    let listener = TcpListener::bind("0.0.0.0:8080").await?;
    tokio::select! {
        served = axum::serve(listener, app).with_graceful_shutdown(stop) => served?,
        () = deadline => eprintln!("requests are still open after {DRAIN:?}; stopping"),
    }
    limiter.close().await; // sends the last updates, and saves the snapshot
    Ok(())
}

/// Returns a future that ends `delay` after SIGTERM or SIGINT.
fn after_signal(delay: Duration) -> std::io::Result<impl Future<Output = ()>> {
    let mut sigterm = signal(SignalKind::terminate())?;
    let mut sigint = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! { _ = sigterm.recv() => {}, _ = sigint.recv() => {} }
        tokio::time::sleep(delay).await;
    })
}
