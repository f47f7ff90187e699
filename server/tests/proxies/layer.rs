//! Proxies in front of a service that has the library's layer.

use std::{
    io::{BufRead as _, BufReader, Write as _},
    net::{SocketAddr, TcpStream},
    thread,
};

use axum::routing::post;
use peerlimit::{
    Limiter, Quota,
    http::{RateLimitLayer, key},
};

use super::programs::{Kind, Proxy, Service, replaced};
use crate::{curl::curl, support::PATIENCE};

const GUIDE: &str = include_str!("../../../src/guide/middleware.md");
const UPLOAD: usize = 900_000;
/// How many clients send requests at once, for each of the two customers.
const CLIENTS: usize = 4;
const ROUNDS: usize = 50;

include!("read_body.rs");

/// Returns a service that refuses all requests of the customer `ann`.
fn limited() -> Router {
    let limiter = Limiter::local(Quota::per_day(10_000));
    limiter.default_scope().block(key::of::bearer_token("ann"));
    let hello = post(async |_: Bytes| "hello").get("hello");
    Router::new().fallback_service(hello).layer(RateLimitLayer::new(limiter, key::bearer_token()))
}

/// Returns a code block of the guide's section on uploads.
fn recipe(language: &str) -> &'static str {
    let section = GUIDE.split_once("### Uploads").unwrap().1;
    section.split_once(&format!("```{language}\n")).unwrap().1.split_once("```").unwrap().0
}

/// Starts nginx with the guide's `upstream`, and with further `settings`.
fn nginx(replicas: &[Service; 2], settings: &str) -> Proxy {
    let upstream = replaced(recipe("nginx"), "10.0.0.2:8080", &replicas[0].address.to_string());
    let upstream = replaced(&upstream, "10.0.0.3:8080", &replicas[1].address.to_string());
    let location = r#"location / { proxy_pass http://app; proxy_http_version 1.1; proxy_set_header Connection ""; }"#;
    let upstream = replaced(&upstream, "}", "keepalive 8; }");
    Proxy::start_with(Kind::Nginx, |listen| format!("{upstream} {settings} server {{ listen {listen}; {location} }}"))
}

/// Posts a body. Returns the status, or 0 if the connection ends without a response.
fn upload(proxy: SocketAddr, user: &str, size: usize) -> u16 {
    let mut stream = TcpStream::connect(proxy).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream.set_write_timeout(Some(PATIENCE)).unwrap();
    let head =
        format!("POST / HTTP/1.1\r\nhost: test\r\nauthorization: Bearer {user}\r\ncontent-length: {size}\r\n\r\n");
    // A proxy may answer and close before it has read the whole body.
    let _cut_off = stream.write_all(&[head.into_bytes(), vec![b'a'; size]].concat());
    let line = BufReader::new(stream).lines().next().and_then(Result::ok);
    line.map_or(0, |line| line.split(' ').nth(1).unwrap().parse().unwrap())
}

/// Lets each client alternate between a large upload of `ann` and a small one of `bob`, who must always be served.
/// Returns the statuses of `ann`.
fn upload_beside_another_customer(proxy: &Proxy) -> Vec<u16> {
    let proxy = proxy.address();
    let client = || [(); ROUNDS].map(|()| (upload(proxy, "ann", UPLOAD), upload(proxy, "bob", 10)));
    let (ann, bob): (Vec<_>, Vec<_>) = thread::scope(|scope| {
        [(); CLIENTS].map(|()| scope.spawn(client)).into_iter().flat_map(|client| client.join().unwrap()).unzip()
    });
    let failures: Vec<_> = bob.iter().filter(|status| **status != 200).collect();
    assert!(failures.is_empty(), "{} of {} requests of bob failed: {failures:?}", failures.len(), bob.len());
    assert!(!ann.contains(&200), "{ann:?}");
    ann
}

#[test]
#[ignore = "needs nginx"]
fn refused_uploads_fail_no_other_request_through_nginx() {
    let replicas = [(); 2].map(|()| Service::with_routes(limited()));
    upload_beside_another_customer(&nginx(&replicas, ""));
}

#[test]
#[ignore = "needs caddy"]
fn refused_uploads_fail_no_other_request_through_caddy() {
    let service = Service::with_routes(limited());
    let site = |listen: SocketAddr| format!(":{} {{\nreverse_proxy {}\n}}\n", listen.port(), service.address);
    upload_beside_another_customer(&Proxy::start_with(Kind::Caddy, site));
}

#[test]
#[ignore = "needs traefik"]
fn refused_uploads_fail_no_other_request_through_traefik() {
    let service = Service::with_routes(limited());
    let routes = format!(
        "http:\n  routers: {{ app: {{ rule: 'PathPrefix(`/`)', service: app }} }}\n  \
         services: {{ app: {{ loadBalancer: {{ servers: [url: 'http://{}'] }} }} }}\n",
        service.address
    );
    upload_beside_another_customer(&Proxy::start_with(Kind::Traefik, |_| routes));
}

#[test]
#[ignore = "needs nginx"]
fn each_refusal_arrives_if_the_body_is_read_first() {
    assert_eq!(recipe("rust"), include_str!("read_body.rs"));
    let replicas = [(); 2].map(|()| Service::with_routes(read_bodies_first(limited())));
    assert_eq!(upload_beside_another_customer(&nginx(&replicas, "")), [429; CLIENTS * ROUNDS]);
}

#[test]
#[ignore = "needs nginx"]
fn cache_gives_no_refusal_to_another_customer() {
    let replicas = [(); 2].map(|()| Service::with_routes(limited()));
    let proxy =
        nginx(&replicas, "proxy_cache_path cache keys_zone=site:1m; proxy_cache site; proxy_cache_valid any 10m;");
    let status = |path, user| curl(proxy.address(), path, &["--oauth2-bearer", user]).status;
    assert_eq!([status("/a", "ann"), status("/a", "bob")], [429, 200]);
    assert_eq!([curl(proxy.address(), "/b", &[]).status, status("/b", "bob")], [401, 200]);
}
