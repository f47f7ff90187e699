//! The baseline of `benches/throughput`: a server on the same stack that admits every request.
//!
//! It listens on two free loopback ports, and prints them like the real server.

use axum::{
    Router,
    extract::Request,
    routing::{any, post},
    serve::ListenerExt as _,
};
use peerlimit_server::proto::{self, Code, DescriptorStatus};
use tokio::net::TcpListener;
use tonic::{
    server::Grpc,
    service::Routes,
    transport::{Server, server::TcpIncoming},
};
use tonic_prost::ProstCodec;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let listener = bind("http").await?.tap_io(|stream| drop(stream.set_nodelay(true)));
    let http = axum::serve(listener, Router::new().route("/forward_auth/web/remote_address", any(async || ())));

    let incoming = TcpIncoming::from(bind("grpc").await?).with_nodelay(Some(true));
    let routes = Routes::from(Router::new().route(proto::METHOD, post(call)));
    let grpc = Server::builder().add_routes(routes).serve_with_incoming(incoming);

    let (http, grpc) = tokio::try_join!(tokio::spawn(http.into_future()), tokio::spawn(grpc))?;
    http?;
    Ok(grpc?)
}

async fn bind(port: &str) -> anyhow::Result<TcpListener> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    eprintln!("listening port={port:?} address={}", listener.local_addr()?);
    Ok(listener)
}

async fn call(request: Request) -> axum::http::Response<tonic::body::Body> {
    let answer = tower::service_fn(async |request: tonic::Request<proto::Request>| {
        let status = DescriptorStatus { code: Code::Ok.into(), ..DescriptorStatus::default() };
        let statuses = vec![status; request.get_ref().descriptors.len()];
        Ok(tonic::Response::new(proto::Response { overall_code: Code::Ok.into(), statuses, ..Default::default() }))
    });
    Grpc::new(ProstCodec::default()).unary(answer, request).await
}
