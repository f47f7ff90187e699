//! Proxies in front of a service that has the library's layer.

use std::{
    io::{BufRead as _, BufReader, Write as _},
    net::{SocketAddr, TcpStream},
    thread,
};

use axum::{extract::ConnectInfo, routing::post};
use peerlimit::{
    Limiter, Quota,
    http::{RateLimitLayer, key},
};

use super::{
    configs::{plain_traefik, read, replaced, with_trusted_ips},
    programs::{BALANCER, Kind, Proxy, Service},
};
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
    let section = GUIDE.split_once("## Uploads").unwrap().1;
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
    upload_beside_another_customer(&Proxy::start_with(Kind::Traefik, |_| traefik_for(&service)));
}

fn traefik_for(service: &Service) -> String {
    let routes = read("tests/proxies/sites/traefik-routes.yaml");
    plain_traefik(&replaced(&routes, "127.0.0.1:3000", &service.address.to_string()))
}

#[test]
#[ignore = "needs caddy and traefik"]
fn clients_of_a_cdn_get_their_own_quota_if_the_proxy_trusts_it() {
    for (kind, setting) in [(Kind::Caddy, "`trusted_proxies`"), (Kind::Traefik, "`forwardedHeaders.trustedIPs`")] {
        assert!(GUIDE.contains(setting), "the guide must name {setting}");
        for (trusted, expected) in [("127.0.0.7", 5), (BALANCER, 40)] {
            let by_client = key::peer_addr_from(|ConnectInfo(addr): &ConnectInfo<SocketAddr>| addr.ip())
                .behind(key::TrustedProxies::hops(2), key::ForwardedHeader::XForwardedFor);
            let layer = RateLimitLayer::new(Limiter::local(Quota::per_day(5)), by_client);
            let service = Service::with_routes(Router::new().fallback("hello").layer(layer));
            let proxy = Proxy::start_with(kind, |listen| match kind {
                Kind::Traefik => with_trusted_ips(&traefik_for(&service), trusted),
                _ => format!(
                    ":{} {{\nreverse_proxy {} {{\ntrusted_proxies {trusted}\n}}\n}}\n",
                    listen.port(),
                    service.address
                ),
            });
            let status = |list: String| {
                curl(proxy.address(), "/", &["--interface", BALANCER, "--header", &format!("X-Forwarded-For: {list}")])
                    .status
            };
            let clients = (0..40).map(|client| status(format!("192.0.2.{client}")));
            assert_eq!(clients.filter(|status| *status == 200).count(), expected, "{kind:?}");
            let forged = [1, 2, 3, 4, 5].map(|number| status(format!("198.51.100.{number}, 192.0.2.0")));
            assert_eq!(forged[4], 429, "{kind:?}");
        }
    }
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
