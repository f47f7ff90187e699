//! A limit for each client address in Redis, which the replicas enforce by gossip while Redis is down.
//!
//! ```sh
//! redis-server --port 6380 --save '' --daemonize yes
//! cargo build --example failover
//! target/debug/examples/failover --redis redis://127.0.0.1:6380/ &
//! target/debug/examples/failover --redis redis://127.0.0.1:6380/ \
//!     --listen 127.0.0.1:8081 --gossip 127.0.0.1:7947 --peer 127.0.0.1:7946 &
//! ```
//!
//! When both replicas listen, send one request with Redis, and one without:
//!
//! ```sh
//! curl localhost:8080/
//! redis-cli -p 6380 shutdown nosave
//! sleep 1; curl localhost:8081/
//! ```
//!
//! The answers are `9 left, decided by redis` and `8 left, decided by cluster`.
//!
//! The cluster counts every request that Redis admits, so the switch grants no second quota.

use std::{error::Error, net::SocketAddr, path::PathBuf, time::Duration};

use axum::{Router, extract::ConnectInfo, http::StatusCode, routing::get};
use clap::Parser;
use peerlimit::{
    Limiter, Quota, RateLimiter as _, Secrets, StaticDiscoverer, keys,
    stores::{failover::Failover, redis::Redis},
};
use tokio::net::TcpListener;

/// How long open requests may take after a signal. It must cover the longest request.
const DRAIN: Duration = Duration::from_secs(5);
const QUOTA: Quota = Quota::per_hour(10);
/// How long a request waits for Redis before the cluster decides.
const TIMEOUT: Duration = Duration::from_millis(200);

#[derive(Parser)]
struct Settings {
    /// URL of the Redis server.
    #[arg(long)]
    redis: String,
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
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let Settings { redis, listen, gossip, secret_file, peers } = Settings::parse();
    let redis = Redis::builder(redis).timeout(TIMEOUT).build()?.token_bucket("redis", QUOTA);
    let mut builder = Limiter::builder(QUOTA).bind(gossip).discover(StaticDiscoverer::new(peers));
    if let Some(file) = secret_file {
        builder = builder.secret(Secrets::from_file(file)?);
    }
    let node = builder.start_on_thread()?;
    let limiter = Failover::builder(redis, node.scope("cluster", QUOTA))
        .timeout(TIMEOUT)
        .on_error(|side, error| println!("{side:?} failed: {error}"))
        .on_state_change(|from, to| println!("breaker: {from:?} -> {to:?}"))
        .build()?;

    let greet = async move |client: ConnectInfo<SocketAddr>| match limiter.decide(&keys::addr(client.ip()), 1).await {
        Ok(decision) => {
            let status = if decision.allowed { StatusCode::OK } else { StatusCode::TOO_MANY_REQUESTS };
            (status, format!("{} left, decided by {}\n", decision.remaining, decision.policy))
        }
        // A scope never fails, so only another kind of fallback leads here.
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")),
    };
    let router = Router::new().route("/", get(greet)).into_make_service_with_connect_info::<SocketAddr>();
    let serve = async |stop| {
        let listener = TcpListener::bind(listen).await?;
        println!("listening on {}", listener.local_addr()?);
        axum::serve(listener, router).with_graceful_shutdown(stop).await
    };
    node.run(DRAIN, serve).await?;
    Ok(())
}
