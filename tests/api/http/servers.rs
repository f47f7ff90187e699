//! Tests with real servers and sockets. A server clones its middleware for each connection, and all clones of a rate
//! limit layer must share one limit.

use std::net::SocketAddr;

use axum::{Router, extract::ConnectInfo, routing::get};
use bytes::Bytes;
use http::{Method, Request, StatusCode};
use http_body_util::Empty;
use hyper_util::{client::legacy::Client, rt::TokioExecutor};
use peerlimit::{
    Limiter, Quota,
    http::{Limits, RateLimitLayer, key},
};
use tokio::{net::TcpListener, task::JoinSet};
use tonic::transport::{Endpoint, Server, server::TcpConnectInfo};
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
use tower::ServiceExt as _;

const CONNECTIONS: usize = 50;
const REQUESTS: usize = 20;
const LIMIT: u64 = 100;

/// Returns a limiter that is too slow to refill a permit during a test.
fn limiter() -> Limiter {
    Limiter::local(Quota::per_day(LIMIT))
}

fn layer() -> RateLimitLayer<impl Limits<Limiter = Limiter>> {
    RateLimitLayer::new(limiter(), key::peer_addr_from(|ConnectInfo(addr): &ConnectInfo<SocketAddr>| addr.ip()))
}

async fn serve(router: Router) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let addr = listener.local_addr().expect("bound");
    let service = router.into_make_service_with_connect_info::<SocketAddr>();
    tokio::spawn(async move { axum::serve(listener, service).await });
    addr
}

/// Sends [`REQUESTS`] requests over each of [`CONNECTIONS`] connections. Returns how many requests passed.
async fn passed(addr: SocketAddr, paths: &'static [&'static str]) -> u64 {
    let mut connections = JoinSet::new();
    for connection in 0..CONNECTIONS {
        connections.spawn(async move {
            let client = Client::builder(TokioExecutor::new()).pool_max_idle_per_host(1).build_http();
            let mut passed = 0;
            for number in 0..REQUESTS {
                let path = paths[(connection + number) % paths.len()];
                let request = Request::get(format!("http://{addr}{path}")).body(Empty::<Bytes>::new()).unwrap();
                match client.request(request).await.expect("a response").status() {
                    StatusCode::OK => passed += 1,
                    status => assert_eq!(status, StatusCode::TOO_MANY_REQUESTS),
                }
            }
            passed
        });
    }
    connections.join_all().await.into_iter().sum()
}

async fn hello() -> &'static str {
    "hello"
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_share_the_limit_of_a_layer() {
    let router = Router::new().route("/a", get(hello)).route("/b", get(hello)).layer(layer());
    assert_eq!(passed(serve(router).await, &["/a", "/b"]).await, LIMIT);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_share_the_limit_of_a_route_layer() {
    let router = Router::new().route("/a", get(hello)).route("/b", get(hello)).route_layer(layer());
    assert_eq!(passed(serve(router).await, &["/a", "/b"]).await, LIMIT);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_to_nested_routers_share_one_limit() {
    let layer = layer();
    let inner = Router::new().route("/a", get(hello)).layer(layer.clone());
    let deeper = Router::new().nest("/deeper", Router::new().route("/b", get(hello)).route_layer(layer.clone()));
    let router = Router::new()
        .nest("/one", inner)
        .nest("/two", deeper)
        .merge(Router::new().route("/c", get(hello)).layer(layer.clone()))
        .route("/d", get(hello).layer(layer));
    assert_eq!(passed(serve(router).await, &["/one/a", "/two/deeper/b", "/c", "/d"]).await, LIMIT);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_to_a_tonic_server_share_one_limit() {
    let by_address = key::peer_addr_from(|info: &TcpConnectInfo| info.remote_addr().map(|addr| addr.ip()));
    let layer = RateLimitLayer::new(limiter(), by_address);
    let (_reporter, health) = tonic_health::server::health_reporter();
    let incoming = tonic::transport::server::TcpIncoming::bind("127.0.0.1:0".parse().unwrap()).expect("a port");
    let addr = incoming.local_addr().expect("bound");
    tokio::spawn(Server::builder().layer(layer).add_service(health).serve_with_incoming(incoming));
    let mut connections = JoinSet::new();
    for _ in 0..CONNECTIONS {
        connections.spawn(async move {
            let channel = Endpoint::from_shared(format!("http://{addr}")).unwrap().connect().await.expect("connects");
            let mut client = HealthClient::new(channel);
            let mut passed = 0;
            for _ in 0..REQUESTS {
                match client.check(HealthCheckRequest { service: String::new() }).await {
                    Ok(response) => {
                        assert!(response.metadata().contains_key("ratelimit"));
                        passed += 1;
                    }
                    Err(status) => {
                        assert_eq!(status.code(), tonic::Code::ResourceExhausted, "{status:?}");
                        assert!(status.metadata().contains_key("grpc-retry-pushback-ms"), "{status:?}");
                        let details = tonic_types::StatusExt::get_details_retry_info(&status).expect("a retry delay");
                        assert!(details.retry_delay.is_some_and(|delay| !delay.is_zero()));
                    }
                }
            }
            passed
        });
    }
    assert_eq!(connections.join_all().await.into_iter().sum::<u64>(), LIMIT);
}

#[tokio::test]
async fn grpc_calls_that_pose_as_preflights_are_limited() {
    // Without a content type, only `count_preflight` limits a call, because a body in HTTP/2 needs no header field.
    for has_content_type in [true, false] {
        let layer = RateLimitLayer::new(Limiter::local(Quota::per_day(3)), key::same());
        let layer = if has_content_type { layer } else { layer.count_preflight() };
        let (_reporter, health) = tonic_health::server::health_reporter();
        let incoming = tonic::transport::server::TcpIncoming::bind("127.0.0.1:0".parse().unwrap()).expect("a port");
        let endpoint = Endpoint::from_shared(format!("http://{}", incoming.local_addr().expect("bound"))).unwrap();
        tokio::spawn(Server::builder().layer(layer).add_service(health).serve_with_incoming(incoming));
        let as_preflight = move |mut call: Request<tonic::body::Body>| {
            *call.method_mut() = Method::OPTIONS;
            call.headers_mut().insert("origin", "https://example.com".parse().unwrap());
            call.headers_mut().insert("access-control-request-method", "POST".parse().unwrap());
            if !has_content_type {
                call.headers_mut().remove("content-type");
            }
            call
        };
        let mut client = HealthClient::new(endpoint.connect().await.expect("connects").map_request(as_preflight));
        let mut passed = 0;
        for _ in 0..20 {
            passed += u32::from(client.check(HealthCheckRequest::default()).await.is_ok());
        }
        assert_eq!(passed, 3, "{has_content_type}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keep_body_layer_shares_its_limit_across_connections() {
    let layer = layer().keep_body();
    let router = Router::new().route("/a", get(hello)).route_layer(layer.clone()).route("/b", get(hello).layer(layer));
    assert_eq!(passed(serve(router).await, &["/a", "/b"]).await, LIMIT);
}

#[tokio::test]
async fn spoofed_header_does_not_change_the_client_address() {
    let proxies = key::TrustedProxies::networks(["127.0.0.0/8"]).expect("a network");
    let by_client = key::peer_addr_from(|ConnectInfo(addr): &ConnectInfo<SocketAddr>| addr.ip())
        .behind(proxies, key::ForwardedHeader::Forwarded);
    let layer = RateLimitLayer::new(Limiter::local(Quota::per_day(2)), by_client);
    let addr = serve(Router::new().route("/", get(hello)).layer(layer)).await;
    let client = Client::builder(TokioExecutor::new()).build_http();
    let mut statuses = Vec::new();
    for (spoofed, from) in [("1.1.1.1", 1), ("\"[::1", 1), ("2.2.2.2;by=\"", 1), ("1.1.1.1", 2), ("_x", 1)] {
        let request = Request::get(format!("http://{addr}/"))
            .header("x-forwarded-for", spoofed)
            .header("forwarded", format!("for={spoofed}, for=192.0.2.{from}"))
            .body(Empty::<Bytes>::new());
        statuses.push(client.request(request.unwrap()).await.expect("a response").status().as_u16());
    }
    assert_eq!(statuses, [200, 200, 429, 200, 429]);
}

#[tokio::test]
async fn missing_connect_info_is_a_server_error() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let addr = listener.local_addr().expect("bound");
    let router = Router::new().route("/", get(hello)).layer(layer());
    tokio::spawn(async move { axum::serve(listener, router).await });
    let client = Client::builder(TokioExecutor::new()).build_http();
    let request = Request::get(format!("http://{addr}/")).body(Empty::<Bytes>::new()).unwrap();
    assert_eq!(client.request(request).await.expect("a response").status(), StatusCode::INTERNAL_SERVER_ERROR);
}

#[tokio::test]
async fn layer_limits_outgoing_requests_of_an_http_client() {
    let addr = serve(Router::new().route("/", get(hello))).await;
    let client = Client::builder(TokioExecutor::new()).build_http::<Empty<Bytes>>();
    let by_host = key::from_fn(|head, key| {
        key.write(head.uri().authority().map_or("", |authority| authority.as_str()));
        Ok(())
    });
    let limited = tower::Layer::layer(&RateLimitLayer::new(Limiter::local(Quota::per_day(1)), by_host), client);
    for status in [200, 429] {
        let request = Request::get(format!("http://{addr}/")).body(Empty::<Bytes>::new()).unwrap();
        let response = tower::ServiceExt::oneshot(limited.clone(), request).await.expect("a response");
        assert_eq!(response.status(), status);
        let body = http_body_util::BodyExt::collect(response.into_body()).await.expect("a body").to_bytes();
        assert!(!body.is_empty());
    }
}
