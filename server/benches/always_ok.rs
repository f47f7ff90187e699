//! The baseline of `benches/throughput`: a server on the same stack that admits every request.
//!
//! It listens on two free loopback ports, and prints them like the real server.

use std::{fmt::Display, sync::Arc};

use axum::{Router, routing::any, serve::ListenerExt as _};
use peerlimit_server::{
    decide::RequestError,
    grpc::{Lifetime, Limits, Server},
    listener::Listener,
    proto::{Code, DescriptorStatus, Request, Response},
};
use tokio::{net::TcpListener, sync::watch};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let listener = Listener::bind("grpc", "127.0.0.1", 0).await?;
    eprintln!("listening port=\"grpc\" address={}", listener.address()?);
    let (_running, stop) = watch::channel(());
    tokio::spawn(Server::new(Arc::new(AlwaysOk), Lifetime::default()).serve(listener, stop));

    let listener = TcpListener::bind("127.0.0.1:0").await?;
    eprintln!("listening port=\"http\" address={}", listener.local_addr()?);
    let listener = listener.tap_io(|stream| drop(stream.set_nodelay(true)));
    let http = axum::serve(listener, Router::new().route("/forward_auth/web/remote_address", any(async || ())));
    Ok(tokio::spawn(http.into_future()).await??)
}

struct AlwaysOk;

impl Limits for AlwaysOk {
    async fn answer(&self, request: &Request) -> Result<Response, RequestError> {
        let status = DescriptorStatus { code: Code::Ok.into(), ..DescriptorStatus::default() };
        let statuses = vec![status; request.descriptors.len()];
        Ok(Response { overall_code: Code::Ok.into(), statuses, ..Response::default() })
    }

    fn note_invalid(&self, error: &dyn Display) {
        eprintln!("request rejected: {error}");
    }
}
