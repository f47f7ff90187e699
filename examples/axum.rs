//! A web service with Prometheus metrics, and cluster-wide rate limits per IP address and per user. It has
//! two plans, a voucher that fails closed, and a lockout for scrapers.
//!
//! Start it with `cargo run --example axum`. In another terminal:
//!
//! ```sh
//! curl -i localhost:8080/
//! curl -i -H 'Authorization: Bearer free-ann' localhost:8080/search
//! curl -i -H 'Authorization: Bearer free-ann' -X POST localhost:8080/voucher
//! curl -i localhost:8080/catalogue
//! curl localhost:8080/metrics
//! ```
//!
//! An address may send 10 requests a second, in bursts of 20. `/search` also has a limit per user: 5 a minute for
//! `free-ann`, and 50 for `paid-eve`. A user may redeem one voucher a day. An address that downloads the catalogue
//! more than five times in 15 minutes is locked out. Behind a proxy, name it with `--proxy`, or all clients share its
//! address.
//!
//! To start a second replica on this machine:
//!
//! ```sh
//! cargo run --example axum -- \
//!     --listen 127.0.0.1:8081 --gossip 127.0.0.1:7947 --peer 127.0.0.1:7946
//! ```
//!
//! To stop a replica, press Ctrl-C or send it SIGTERM. It finishes pending requests and sends its peers a
//! final update before it exits.

use std::{error::Error, net::SocketAddr, path::PathBuf, time::Duration};

use axum::{
    Router,
    extract::{ConnectInfo, Extension, Request},
    http::{StatusCode, header::AUTHORIZATION},
    middleware::map_request,
    routing::{get, post},
};
use clap::Parser;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use peerlimit::{
    Decision, Limiter, OnTimeout, Quota, Reason, Rules, Secrets, StaticDiscoverer,
    http::{ByResponse, HeaderStyle, Limit, RateLimitLayer, key},
};
use tokio::net::TcpListener;

/// How long open requests may take after a signal. It must cover the longest request.
const DRAIN: Duration = Duration::from_secs(5);
/// All layers write the same fields. Otherwise, a refusal would show the permits that remain in another layer.
const HEADERS: [HeaderStyle; 2] = [HeaderStyle::Draft10, HeaderStyle::XRateLimit];

#[derive(Parser)]
struct Settings {
    /// Address at which clients connect.
    #[arg(long, default_value = "127.0.0.1:8080")]
    listen: SocketAddr,
    /// Address at which peers reach this replica.
    #[arg(long, default_value = "127.0.0.1:7946")]
    gossip: SocketAddr,
    /// File with the secret of all replicas. Unless `--gossip` is a loopback address, a replica needs it.
    #[arg(long)]
    secret_file: Option<PathBuf>,
    /// Gossip address of another replica. Repeat the option for each replica.
    #[arg(long = "peer")]
    peers: Vec<String>,
    /// Address or network of a proxy that appends the client's address to `X-Forwarded-For`. Repeat it for each proxy.
    #[arg(long = "proxy")]
    proxies: Vec<String>,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let settings = Settings::parse();
    // Install the recorder first: metrics that are recorded before it exists are lost.
    let metrics = PrometheusBuilder::new().install_recorder()?;
    let mut builder = Limiter::builder(Quota::per_second(10).burst(20))
        .bind(settings.gossip)
        .discover(StaticDiscoverer::new(settings.peers));
    if let Some(file) = settings.secret_file {
        builder = builder.secret(Secrets::from_file(file)?);
    }
    let limiter = builder.start_on_thread()?;
    tokio::spawn(upkeep(metrics.clone()));
    let service = service(&limiter, &settings.proxies, metrics)?.into_make_service_with_connect_info::<SocketAddr>();
    let serve = async |stop| {
        let listener = TcpListener::bind(settings.listen).await?;
        println!("listening on {}", listener.local_addr()?);
        axum::serve(listener, service).with_graceful_shutdown(stop).await
    };
    limiter.run(DRAIN, serve).await?;
    println!("closed");
    Ok(())
}

fn service(limiter: &Limiter, proxies: &[String], metrics: PrometheusHandle) -> Result<Router, Box<dyn Error>> {
    // Trust `X-Forwarded-For` only from these proxies. Any other sender could claim a new address for each request.
    let proxies = key::TrustedProxies::networks(proxies)?;
    let by_client = key::peer_addr_from(|ConnectInfo(addr): &ConnectInfo<SocketAddr>| addr.ip())
        .behind(proxies, key::ForwardedHeader::XForwardedFor);
    let per_address = RateLimitLayer::new(limiter.clone(), by_client.clone()).headers(HEADERS).keep_body();

    // Both plans use the same buckets, so a user who changes plans keeps the usage.
    let users = limiter.scope("users", Quota::per_minute(5));
    // The key of a token is its digest, which `key::of` calculates.
    users.set_rules(Rules::new().plan("paid", Quota::per_minute(50)).block(key::of::bearer_token("leaked")))?;
    let paid = users.plan("paid")?;
    let by_plan = Limit::from_extension(move |user: &User| {
        Ok((if user.is_paying { paid.clone() } else { users.clone() }, user.key.clone()))
    });
    let per_user = RateLimitLayer::limits(by_plan)
        .headers(HEADERS)
        .refuse_with(|head, refusal| match refusal.reason() {
            Some(Reason::Blocked) => refusal.response_as(head, StatusCode::FORBIDDEN),
            _ => refusal.response(head),
        })
        .insert_decisions()
        // Users get their permits back if the response is a server error. `per_address` still limits such requests.
        .by_response(ByResponse::refund_server_errors())
        .keep_body();

    // One replica decides for each user. If it does not answer in time, the voucher is refused: it never passes twice.
    let vouchers = limiter.scope("vouchers", Quota::per_day(1));
    let vouchers = vouchers.exact().on_timeout(OnTimeout::Refuse);
    let by_user = Limit::from_extension(move |user: &User| Ok((vouchers.clone(), user.key.clone())));
    let once_a_day = RateLimitLayer::limits(by_user).headers(HEADERS).keep_body();

    // The sixth download in 15 minutes bans its address from the catalogue for 15 minutes.
    let downloads = limiter.scope("downloads", Quota::per_sliding(5, Duration::from_mins(15)));
    downloads.set_rules(Rules::new().lockout(Duration::from_mins(15)))?;
    let lockout = RateLimitLayer::new(downloads, by_client).headers(HEADERS).keep_body();

    Ok(Router::new()
        .route("/search", get(search))
        .route_layer(per_user)
        .route("/voucher", post(|| async { "redeemed\n" }).route_layer(once_a_day))
        .route_layer(map_request(authenticate))
        .route("/catalogue", get(|| async { "all products\n" }).route_layer(lockout))
        .route("/", get(|| async { "hello\n" }))
        .layer(per_address)
        // Add `/metrics` after the layers to exempt it from rate limiting. A real service would use an internal port.
        .route("/metrics", get(async move || metrics.render())))
}

#[derive(Clone)]
struct User {
    key: Vec<u8>,
    is_paying: bool,
}

/// Stands for a lookup in a database. Without this check, each invented token would get a quota.
async fn authenticate(mut request: Request) -> Result<Request, StatusCode> {
    let token = request.headers().get(AUTHORIZATION).and_then(|field| field.to_str().ok()?.strip_prefix("Bearer "));
    let Some(token @ ("free-ann" | "free-bob" | "paid-eve" | "leaked")) = token else {
        return Err(StatusCode::UNAUTHORIZED);
    };
    let user = User { key: key::of::bearer_token(token), is_paying: token == "paid-eve" };
    request.extensions_mut().insert(user);
    Ok(request)
}

async fn search(Extension(decisions): Extension<Vec<Decision>>) -> String {
    let Some(decision) = decisions.first() else { return "no results\n".into() };
    metrics::counter!("searches_total", "policy" => decision.policy).increment(1);
    format!("no results; {} searches left under {}\n", decision.remaining, decision.policy)
}

/// Periodically clears old samples, which the Prometheus recorder does not do by itself.
async fn upkeep(metrics: PrometheusHandle) {
    let mut ticks = tokio::time::interval(Duration::from_secs(5));
    loop {
        ticks.tick().await;
        metrics.run_upkeep();
    }
}
