//! A gRPC service with a cluster-wide rate limit per IP address. The cost of a call depends on its method.
//!
//! ```sh
//! cargo run --example tonic
//! call() {
//!     curl -s -o /dev/null -D - --http2-prior-knowledge -H 'content-type: application/grpc' "$@" | grep ^grpc-
//! }
//! health=localhost:50051/grpc.health.v1.Health
//! for n in 1 2 3 4 5; do printf '\0\0\0\0\0' | call --data-binary @- $health/Check; done; call -X POST $health/Watch
//! ```
//!
//! The five zeros are an empty gRPC message. After a burst of five calls, the next one gets the status 8,
//! `RESOURCE_EXHAUSTED`, with the time to wait. That call has no message, because curl can miss a refusal that arrives
//! while it sends. The service itself is tonic's ready-made health service.
//!
//! To start a second replica on this machine:
//!
//! ```sh
//! cargo run --example tonic -- \
//!     --listen 127.0.0.1:50052 --gossip 127.0.0.1:7947 --peer 127.0.0.1:7946
//! ```
//!
//! To stop a replica, press Ctrl-C or send it SIGTERM. It finishes pending calls and sends its peers a final
//! update before it exits.

mod stop;

use std::{error::Error, net::SocketAddr, time::Duration};

use clap::Parser;
use peerlimit::{
    Limiter, Quota, StaticDiscoverer,
    http::{Limit, OnError, RateLimitLayer, RequestHead, key},
};
use tonic::transport::{
    Server,
    server::{TcpConnectInfo, TcpIncoming},
};

use stop::after_signal;

/// How long open requests may take after a signal. It must cover the longest request.
const DRAIN: Duration = Duration::from_secs(5);

#[derive(Parser)]
struct Settings {
    /// Address at which clients connect.
    #[arg(long, default_value = "127.0.0.1:50051")]
    listen: SocketAddr,
    /// Address at which peers reach this replica.
    #[arg(long, default_value = "127.0.0.1:7946")]
    gossip: SocketAddr,
    /// Gossip address of another replica. Repeat the option for each replica.
    #[arg(long = "peer")]
    peers: Vec<String>,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let settings = Settings::parse();
    let limiter = Limiter::builder(Quota::per_minute(30).burst(5))
        .bind(settings.gossip)
        .discover(StaticDiscoverer::new(settings.peers))
        .start_on_thread()?;
    // Wait for the cluster's counts before accepting calls.
    limiter.wait_for_counts().await;

    // tonic stores the client's address in each request's `TcpConnectInfo`. If you use a proxy, call `.behind(..)` to
    // read the address from a header instead.
    let by_address = key::peer_addr_from(|info: &TcpConnectInfo| info.remote_addr().map(|addr| addr.ip()));
    // A call of the streaming method `Watch` costs three permits. All other calls cost one.
    let cost = |head: &RequestHead<'_>| if head.uri().path().ends_with("/Watch") { 3 } else { 1 };
    let limit = Limit::new(limiter.clone(), by_address).cost(cost);
    // Refuse calls if the limiter fails. This matters only if you switch to a fallible limiter, such as Redis.
    let limits = RateLimitLayer::limits(limit).on_error(OnError::Refuse);

    let (_reporter, health) = tonic_health::server::health_reporter();
    let incoming = TcpIncoming::bind(settings.listen)?;
    let deadline = after_signal(DRAIN)?;
    let stop = after_signal(Duration::ZERO)?;
    println!("listening on {}", incoming.local_addr()?);
    let server = Server::builder().layer(limits).add_service(health);
    tokio::select! {
        served = server.serve_with_incoming_shutdown(incoming, stop) => served?,
        () = deadline => eprintln!("calls are still open after {DRAIN:?}; stopping anyway"),
    }
    limiter.close().await;
    println!("closed");
    Ok(())
}
