//! Tests what the rate limiting layer logs about mistakes in a service.

use std::net::SocketAddr;

use axum::{
    Extension, Router,
    routing::{MethodRouter, get},
};
use http::StatusCode;
use peerlimit::{
    Limiter, Quota, Reservation,
    http::{
        Limit, RateLimitLayer, RequestHead,
        key::{self, ForwardedHeader, KeyExtractor, KeyWriter, PeerAddr, TrustedProxies},
    },
};
use peerlimit_testkit::{
    http::{behind, request, send},
    process::in_own_process_on,
};
use tokio::runtime;

use crate::logs::capture_log;

#[test]
fn errors_of_from_extension_are_logged_in_a_few_short_lines() {
    in_own_process_on(runtime::Builder::new_current_thread(), async {
        let log = capture_log();
        let limit = Limit::from_extension(|plan: &String| Err::<(Limiter, &str), _>(plan.as_str().into()));
        let (service, _) = behind(&RateLimitLayer::limits(limit));
        assert_eq!(send(&service, request(&[])).await.status, 401);
        assert_eq!(log.text(), "");
        for _ in 0..200 {
            let mut request = request(&[]);
            request.extensions_mut().insert("gold\n".repeat(1_000));
            assert_eq!(send(&service, request).await.status, 500);
        }
        let text = log.text();
        assert_eq!(text.lines().count(), 3, "{text}");
        assert!(text.lines().all(|line| line.contains("ERROR") && line.contains("gold") && line.len() < 600), "{text}");
    });
}

#[test]
fn first_free_success_causes_a_warning() {
    type Taken = Extension<Reservation>;
    in_own_process_on(runtime::Builder::new_current_thread(), async {
        let log = capture_log();
        let tokens = Limiter::local(Quota::per_day(1)).scope("tokens", Quota::per_day(1_000));
        let warnings_after = async |cost, route: MethodRouter| {
            let limit = Limit::new(tokens.clone(), key::same()).reserve(|_| 5);
            let layer = RateLimitLayer::limits(limit).cost_if_untaken(cost);
            let router = Router::new().route("/", route).layer(layer.clone());
            for router in [router.clone(), router.layer(layer)] {
                assert_ne!(send(&router, request(&[])).await.status, 429);
            }
            log.text().matches("WARN").count()
        };
        assert_eq!(warnings_after(0, get(async |taken: Taken| taken.settle(0).await)).await, 0);
        assert_eq!(warnings_after(0, get(async |taken: Taken| taken.set_cost_if_dropped(1))).await, 0);
        assert_eq!(warnings_after(0, get(async |kept: Taken| (kept, "a stream"))).await, 0);
        assert_eq!(warnings_after(0, get(async || StatusCode::BAD_REQUEST)).await, 0);
        assert_eq!(warnings_after(0, get(async || [("grpc-status", "3")])).await, 0);
        assert_eq!(warnings_after(1, get(async || "not free")).await, 0);
        assert_eq!(warnings_after(0, get(async |_: Taken| "free")).await, 1);
        assert!(log.text().contains(r#"without a cost; charging nothing limit="tokens""#), "{}", log.text());
    });
}

/// Lets the extractor read equal requests, and asserts that each counts for the peer.
fn count_for_peer(extractor: &impl KeyExtractor, peer: &str, fields: &[(&str, &str)], requests: usize) {
    let peer = peer.parse().unwrap();
    let mut request = request(fields);
    request.extensions_mut().insert(PeerAddr(SocketAddr::new(peer, 1)));
    for _ in 0..requests {
        let mut written = KeyWriter::new();
        extractor.extract(&RequestHead::of(&request), &mut written).unwrap();
        assert_eq!(written.as_bytes(), key::of::addr(peer));
    }
}

#[test]
fn forgotten_behind_causes_one_warning() {
    in_own_process_on(runtime::Builder::new_current_thread(), async {
        let log = capture_log();
        let forwarded = [("x-forwarded-for", "192.0.2.7")];
        let silenced = key::peer_addr().behind(TrustedProxies::hops(0), ForwardedHeader::XForwardedFor);
        count_for_peer(&silenced, "10.0.0.1", &forwarded, 1);
        count_for_peer(&key::peer_addr(), "10.0.0.1", &[], 1);
        count_for_peer(&key::peer_addr(), "198.51.100.1", &forwarded, 1);
        assert_eq!(log.text(), "");
        for requests in [1, 3_000] {
            count_for_peer(&key::peer_addr(), "::ffff:10.0.0.1", &forwarded, requests);
            let text = log.text();
            assert!(text.lines().count() == 1 && text.contains("call `behind`") && text.contains("hops(0)"), "{text}");
        }
    });
}

#[test]
fn proxy_that_is_added_later_causes_the_warning() {
    in_own_process_on(runtime::Builder::new_current_thread(), async {
        let log = capture_log();
        count_for_peer(&key::peer_addr(), "10.0.0.1", &[], 3_000);
        count_for_peer(&key::peer_addr(), "10.0.0.2", &[("forwarded", "for=192.0.2.7")], 256);
        assert!(log.text().contains("peer=10.0.0.2"), "{}", log.text());
    });
}
