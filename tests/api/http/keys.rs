//! Tests which requests share a bucket, and how callers name that bucket.

use std::net::SocketAddr;

use axum::{
    Router,
    extract::{OriginalUri, Path},
    routing::get,
};
use http::{HeaderName, Method, Request};
use peerlimit::{
    Limiter, Quota,
    http::{
        Limit, MissingKey, RateLimitLayer,
        key::{self, KeyExtractor, PeerAddr},
    },
};
use peerlimit_testkit::http::{Body, behind, send};

fn to(method: Method, uri: &str) -> Request<Body> {
    Request::builder().method(method).uri(uri).body(Body::default()).unwrap()
}

/// Checks that `peek`, `reset`, `exempt` and `block` act on the bucket that the layer uses.
async fn assert_names(extractor: impl KeyExtractor, name: Vec<u8>) {
    let scope = Limiter::local(Quota::per_day(1)).default_scope().clone();
    let limit = Limit::new(scope.clone(), extractor).missing_key(MissingKey::Share);
    let (service, _) = behind(&RateLimitLayer::limits(limit));
    let status = async || {
        let request = Request::head("/u/a%40b?user=j%6fe+doe")
            .header("authorization", "Bearer sk-abc")
            .header("x-api-key", "abc")
            .extension(PeerAddr("[2001:db8:1:2::7]:1".parse::<SocketAddr>().unwrap()));
        send(&service, request.body(Body::default()).unwrap()).await.status
    };
    assert_eq!((status().await, scope.peek(&name).remaining, status().await), (200, 0, 429), "peek {name:?}");
    scope.reset(&name);
    assert_eq!((status().await, status().await), (200, 429), "reset {name:?}");
    scope.exempt(&name);
    assert_eq!(status().await, 200, "exempt {name:?}");
    scope.release(&name);
    scope.reset(&name);
    scope.block(&name);
    assert_eq!(status().await, 429, "block {name:?}");
}

#[tokio::test]
async fn key_of_every_extractor_can_be_named() {
    let header = |name| key::header(HeaderName::from_static(name));
    assert_names(key::bearer_token(), key::of::bearer_token("sk-abc")).await;
    assert_names(key::peer_addr(), key::of::addr("2001:db8:1:2::9".parse().unwrap())).await;
    let by_site = key::peer_addr().ipv6_prefix(48);
    assert_names(by_site.clone(), by_site.key_of("2001:db8:1:9::9".parse().unwrap())).await;
    for (bits, client) in [(48, "2001:db8:1:9::9"), (0, "fd00::1"), (200, "2001:db8:1:2::7")] {
        let name = peerlimit::keys::addr_with_ipv6_prefix(client.parse().unwrap(), bits);
        assert_names(key::peer_addr().ipv6_prefix(bits), name).await;
    }
    assert_names(header("x-api-key"), key::of::header("abc")).await;
    assert_names(header("x-absent"), key::of::missing()).await;
    assert_names(key::query("user"), key::of::query("joe doe")).await;
    assert_names(key::path(), key::of::path("/u/a@b")).await;
    assert_names(key::method_and_path(), key::of::method_and_path(&Method::GET, "/u/a@b")).await;
    assert_names(key::same(), key::of::same()).await;
    let both = key::of::parts([key::of::bearer_token("sk-abc"), key::of::path("/u/a@b")]);
    assert_names((key::bearer_token(), key::path()), both).await;
}

/// Stores and peers hold counts under these bytes.
#[test]
fn bytes_of_keys_are_stable() {
    assert_eq!(key::of::bearer_token("abc")[..8], [0xba, 0x78, 0x16, 0xbf, 0x8f, 0x01, 0xcf, 0xea], "SHA-256");
    assert_eq!(key::of::addr([127, 0, 0, 1].into()), [127, 0, 0, 1]);
    assert_eq!(key::of::addr("2001:db8:1:2::7".parse().unwrap()), b"\x20\x01\x0d\xb8\0\x01\0\x02\0\0\0\0\0\0\0\0");
    for path in ["/", "/u/a@b", "/a%20b", "/a%2Fb", "/100%25", "/caf%C3%A9", "/%7Bid%7D", "/a:b,c;d=e+f"] {
        assert_eq!(key::of::path(path), path.as_bytes());
    }
    assert_eq!(key::of::method_and_path(&Method::GET, "/x"), b"GET /x");
    assert_eq!(key::of::parts(["a", "bc"]), b"\x01\0\0\0a\x02\0\0\0bc");
    assert_eq!(key::of::missing(), b"\0missing-key");
}

#[tokio::test]
async fn spellings_of_one_argument_share_a_bucket() {
    let layer = RateLimitLayer::new(Limiter::local(Quota::per_day(1)), key::method_and_path());
    let plain = Router::new().route("/u/{name}", get(async |Path(name): Path<String>| name));
    let limited = plain.clone().layer(layer);
    let ascii = (b'!'..=b'~').filter(|byte| !b"/?#".contains(byte)).map(|byte| char::from(byte).to_string());
    let mut tested = 0;
    for raw in ascii.chain(["é".into()]) {
        // The HTTP parser rejects a few characters unless they are escaped.
        let Ok(uri) = format!("/u/x{raw}x").parse::<http::Uri>() else { continue };
        let escaped = format!("/u/x{}x", raw.bytes().map(|byte| format!("%{byte:02x}")).collect::<String>());
        let first = send(&limited, to(Method::GET, uri.path())).await;
        assert_eq!((first.status, first.body), (200, send(&plain, to(Method::GET, &escaped)).await.body), "{uri}");
        assert_eq!(send(&limited, to(Method::GET, &escaped)).await.status, 429, "{escaped}");
        assert_eq!(send(&limited, to(Method::HEAD, uri.path())).await.status, 429, "HEAD {uri}");
        tested += 1;
    }
    assert!(tested > 80, "only {tested} characters were tested");
}

#[tokio::test]
async fn nested_routers_can_count_by_the_whole_path() {
    async fn statuses(extractor: impl KeyExtractor + Send + Sync + 'static) -> Vec<u16> {
        let layer = RateLimitLayer::new(Limiter::local(Quota::per_day(1)), extractor);
        let nested = Router::new().route("/list", get(async || "list")).layer(layer);
        let router = Router::new().nest("/users", nested.clone()).nest("/orders", nested);
        let mut statuses = Vec::new();
        for path in ["/users/list", "/orders/list", "/users/list?page=2"] {
            statuses.push(send(&router, to(Method::GET, path)).await.status);
        }
        statuses
    }
    assert_eq!(statuses(key::path_from(|OriginalUri(uri): &OriginalUri| uri)).await, [200, 200, 429]);
    assert_eq!(statuses(key::method_and_path_from(|OriginalUri(uri): &OriginalUri| uri)).await, [200, 200, 429]);
    // Outside of a router, the extension is missing.
    assert_names(key::path_from(|OriginalUri(uri): &OriginalUri| uri), key::of::path("/u/a@b")).await;
}

#[test]
fn keys_without_the_middleware_have_the_same_bytes() {
    use peerlimit::keys;

    assert_eq!(keys::addr([192, 0, 2, 7].into()), [192, 0, 2, 7]);
    for client in ["2001:db8::1", "::ffff:192.0.2.7", "64:ff9b:1::7"].map(|text| text.parse().unwrap()) {
        assert_eq!(keys::addr(client), key::peer_addr().key_of(client));
    }
    assert_eq!([keys::number(42_u8), keys::number(-7_i64)], ["42", "-7"].map(key::of::header));
    assert_eq!(keys::parts(["a", "bc"]), b"\x01\0\0\0a\x02\0\0\0bc");
}
