//! A gRPC service with a cluster-wide rate limit per IP address. The cost of a call depends on its method.
//!
//! ```sh
//! cargo run --example tonic
//! grpcurl -plaintext -import-path . -proto health.proto localhost:50051 grpc.health.v1.Health/Check
//! ```
//!
//! grpcurl needs the file `grpc/health/v1/health.proto` from <https://github.com/grpc/grpc-proto>.
//!
//! After a burst of five calls, the next one gets the status `RESOURCE_EXHAUSTED` and a `google.rpc.RetryInfo` with the
//! time to wait. The service itself is tonic's ready-made health service.
//!
//! To start a second replica on this machine:
//!
//! ```sh
//! cargo run --example tonic -- \
//!     --listen 127.0.0.1:50052 --gossip 127.0.0.1:7947 --peer 127.0.0.1:7946
//! ```
//!
//! To stop a replica, press Ctrl-C or close its standard input. It finishes pending calls and sends its peers a final
//! update before it exits.

use std::{error::Error, net::SocketAddr};

use clap::Parser;
use peerlimit::{
    Limiter, Quota, StaticDiscoverer,
    http::{Limit, OnError, RateLimitLayer, RequestHead, key},
};
use tokio::io::AsyncReadExt as _;
use tonic::transport::{
    Server,
    server::{TcpConnectInfo, TcpIncoming},
};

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
    let limiter = Limiter::builder(Quota::per_second(2).burst(5))
        .bind(settings.gossip)
        .discover(StaticDiscoverer::new(settings.peers))
        .start()
        .await?;
    // Wait for the cluster's current state before accepting calls.
    limiter.ready().await;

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
    println!("listening on {}", incoming.local_addr()?);
    Server::builder()
        .layer(limits)
        .add_service(health)
        .serve_with_incoming_shutdown(incoming, shutdown_signal())
        .await?;
    limiter.close().await;
    println!("closed");
    Ok(())
}

/// Waits for Ctrl-C, or for the end of standard input.
async fn shutdown_signal() {
    let mut input = tokio::io::stdin();
    let mut ignored = [0; 64];
    tokio::select! {
        _ = tokio::signal::ctrl_c() => {}
        () = async { while input.read(&mut ignored).await.is_ok_and(|read| read > 0) {} } => {}
    }
}
