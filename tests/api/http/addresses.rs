//! Tests the addresses of clients, as translators and proxies report them.

use std::net::{IpAddr, SocketAddr};

use http::HeaderName;
use peerlimit::{
    Limiter, Quota,
    http::{
        RateLimitLayer, RequestHead,
        key::{self, ForwardedHeader, KeyError, KeyExtractor, KeyWriter, PeerAddr, TrustedProxies},
    },
};
use peerlimit_testkit::http::{behind, request, send};
use peerlimit_testkit::log::Log;

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn key_of(extractor: &impl KeyExtractor, peer: Option<&str>, fields: &[(&str, &str)]) -> Result<Vec<u8>, KeyError> {
    let mut request = request(fields);
    if let Some(peer) = peer {
        request.extensions_mut().insert(PeerAddr(SocketAddr::new(ip(peer), 1)));
    }
    let mut key = KeyWriter::new();
    extractor.extract(&RequestHead::of(&request), &mut key)?;
    Ok(key.as_bytes().to_vec())
}

/// Returns the key of an address with a prefix length of 128.
fn octets(addr: &str) -> Result<Vec<u8>, KeyError> {
    Ok(match ip(addr) {
        IpAddr::V4(addr) => addr.octets().into(),
        IpAddr::V6(addr) => addr.octets().into(),
    })
}

fn proxies() -> TrustedProxies {
    TrustedProxies::networks(["10.0.0.0/8"]).unwrap()
}

/// Returns the lines that `run` logs. It runs on a new thread, because warnings are counted for each thread.
fn logged(run: impl FnOnce() + Send) -> Vec<String> {
    let log = Log::default();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let _capture = log.capture_thread();
            run();
        });
    });
    log.text().lines().map(String::from).collect()
}

#[test]
fn translated_clients_have_the_key_of_their_ipv4_address() {
    let extractor = key::peer_addr().nat64_prefix("2001:db8:46::".parse().unwrap());
    for host in 0..10 {
        let teredo = format!("2001:0:4136:e378:8000:63bf:3fff:fd{:02x}", 255 - host);
        let prefixes = ["64:ff9b::", "::ffff:", "::ffff:0:", "::", "2001:db8:46::"];
        for peer in prefixes.map(|prefix| format!("{prefix}192.0.2.{host}")).into_iter().chain([teredo]) {
            assert_eq!(key_of(&extractor, Some(&peer), &[]), Ok(vec![192, 0, 2, host]), "{peer}");
        }
        let local = format!("64:ff9b:1:fffe::192.0.2.{host}");
        assert_eq!(key_of(&extractor, Some(&local), &[]), octets(&local));
    }
    for (peer, network) in [("::1", "::"), ("2001:db8:46::1:0:1", "2001:db8:46::"), ("2001:1::5", "2001:1::")] {
        assert_eq!(key_of(&extractor, Some(peer), &[]), octets(network), "{peer}");
    }
}

#[test]
fn translated_address_is_not_trusted_as_a_proxy() {
    let extractor = key::peer_addr().behind(proxies(), ForwardedHeader::XForwardedFor);
    let forwarded = |client| [("x-forwarded-for", client)];
    assert_eq!(key_of(&extractor, Some("64:ff9b::10.0.0.1"), &forwarded("192.0.2.7")), octets("10.0.0.1"));
    assert_eq!(key_of(&extractor, Some("10.0.0.1"), &forwarded("64:ff9b::192.0.2.7")), octets("192.0.2.7"));
}

#[test]
fn entries_may_have_ports_brackets_and_zones() {
    for (entry, client) in [
        ("::ffff:192.0.2.7:50001", "192.0.2.7"),
        ("::ffff:192.0.2.7:80", "192.0.2.7"),
        ("[::ffff:192.0.2.7]:50001", "192.0.2.7"),
        ("fd00:7::1%eth0", "fd00:7::1"),
        ("fd00:7::1%3:50001", "fd00:7::1"),
        ("[fd00:7::1%eth0]", "fd00:7::1"),
        ("[fd00:7::1%25eth0]:443", "fd00:7::1"),
        ("2001:db8::1:50001", "2001:db8::1"),
        ("2001:db8:0:0:0:0:0:1:443", "2001:db8::1"),
        ("2001:db8::1:443", "2001:db8::1:443"),
    ] {
        let element = format!("for=\"{entry}\"");
        let fields = [("x-forwarded-for", entry), ("forwarded", &element)];
        for header in [ForwardedHeader::XForwardedFor, ForwardedHeader::Forwarded] {
            let extractor = key::peer_addr().behind(proxies(), header).ipv6_prefix(128);
            assert_eq!(key_of(&extractor, Some("10.0.0.1"), &fields), octets(client), "{entry} in {header:?}");
        }
    }
}

#[test]
fn unreadable_entries_are_logged_at_a_bounded_rate() {
    let extractor = key::peer_addr().behind(proxies(), ForwardedHeader::XForwardedFor);
    let client = |list: &str| key_of(&extractor, Some("10.0.0.1"), &[("x-forwarded-for", list)]);
    let long = format!("no\taddress{}", "x".repeat(1_000));
    let lines = logged(|| (0..5_000).for_each(|_| assert_eq!(client(&long), octets("10.0.0.1"))));
    assert_eq!(lines.len(), 4, "{lines:#?}");
    assert!(lines[0].contains("WARN") && lines[0].contains(r#"entry="no\taddressxx"#) && lines[0].len() < 300);
    assert!(lines[3].contains("count=1000"), "{lines:#?}");
    // The client wrote this entry, so the setup is not at fault.
    assert_eq!(logged(|| assert_eq!(client("nonsense, 192.0.2.7"), octets("192.0.2.7"))), [""; 0]);
}

#[test]
fn any_header_can_contain_the_address() {
    for (name, value, client) in [
        ("cf-connecting-ip", "192.0.2.7", "192.0.2.7"),
        ("x-real-ip", "2001:db8:1:2::7", "2001:db8:1:2::"),
        ("x-real-ip", "198.51.100.1, 192.0.2.7, 10.0.0.2", "192.0.2.7"),
        ("cloudfront-viewer-address", "192.0.2.7:46532", "192.0.2.7"),
        ("cloudfront-viewer-address", "2001:db8:1:2:3:4:5:6:46532", "2001:db8:1:2::"),
        // As an address without a port, this would be in the network 2001:db8:0:a::/64.
        ("cloudfront-viewer-address", "2001:db8::a:b:c:d:1024", "2001:db8::"),
        ("forwarded", "for=192.0.2.7", "192.0.2.7"),
    ] {
        let fields = [(name, value), ("x-forwarded-for", "203.0.113.1")];
        let extractor = |proxies| key::peer_addr().behind_header(proxies, HeaderName::from_static(name));
        assert_eq!(key_of(&extractor(proxies()), Some("10.0.0.1"), &fields), octets(client), "{value}");
        assert_eq!(key_of(&extractor(proxies()), Some("203.0.113.9"), &fields), octets("203.0.113.9"), "untrusted");
        assert_eq!(key_of(&extractor(proxies()), Some("10.0.0.1"), &[]), octets("10.0.0.1"), "no header");
    }
}

#[tokio::test]
async fn counting_hops_needs_no_peer_address() {
    let extractor = |proxies| key::peer_addr().behind(proxies, ForwardedHeader::XForwardedFor);
    let (service, _) =
        behind(&RateLimitLayer::new(Limiter::local(Quota::per_day(1)), extractor(TrustedProxies::hops(1))));
    for (list, status) in [("192.0.2.1", 200), ("192.0.2.2", 200), ("192.0.2.3, 192.0.2.1", 429), ("unknown", 500)] {
        assert_eq!(send(&service, request(&[("x-forwarded-for", list)])).await.status, status, "{list}");
    }
    // An unknown peer may be a client, so only a hop count can make its header trustworthy.
    for proxies in [proxies(), TrustedProxies::hops(0)] {
        assert_eq!(key_of(&extractor(proxies), None, &[("x-forwarded-for", "192.0.2.1")]), Err(KeyError::NoPeerAddr));
    }
}

#[test]
fn istio_recipe_finds_the_client() {
    const RECIPE: [&str; 3] = ["127.0.0.6", "::6", "10.0.0.0/8"];
    assert!(include_str!("../../../src/guide/middleware.md").contains(&format!("networks({RECIPE:?})")));
    let extractor = |proxies| key::peer_addr().behind(proxies, ForwardedHeader::XForwardedFor);
    for sidecar in ["127.0.0.6", "::6"] {
        for list in ["192.0.2.7", "198.51.100.1,192.0.2.7,10.4.0.9"] {
            let client = |proxies| key_of(&extractor(proxies), Some(sidecar), &[("x-forwarded-for", list)]);
            assert_eq!(client(TrustedProxies::networks(RECIPE).unwrap()), octets("192.0.2.7"));
            // If the sidecar is not trusted, the log names it.
            let lines = logged(|| assert_eq!(client(proxies()), Ok(key::of::addr(ip(sidecar)))));
            assert!(lines.len() == 1 && lines[0].contains(&format!("peer={sidecar} ")), "{lines:?}");
        }
    }
}

#[test]
fn unlisted_proxy_of_a_cloud_causes_a_warning() {
    let extractor = key::peer_addr().behind(proxies(), ForwardedHeader::XForwardedFor);
    let warnings = |peer| {
        let client = || key_of(&extractor, Some(peer), &[("x-forwarded-for", "192.0.2.7")]);
        logged(|| assert_eq!(client(), Ok(key::of::addr(ip(peer)))))
    };
    for peer in ["240.0.0.1", "100.64.0.1", "169.254.1.1", "fe80::1", "35.191.0.1", "130.211.3.1"] {
        assert!(matches!(&warnings(peer)[..], [only] if only.contains("`behind`")), "{peer}");
    }
    for peer in ["198.51.100.1", "130.211.4.1", "2001:db8::1"] {
        assert_eq!(warnings(peer), [""; 0], "{peer}");
    }
}

/// Returns the hops that the guide's table gives a load balancer.
fn hops_of(balancer: &str) -> usize {
    let mut lines = include_str!("../../../src/guide/middleware.md").lines();
    let row = lines
        .find(|line| line.starts_with('|') && !line.contains("behind") && line.contains(balancer))
        .expect(balancer);
    row.rsplit('|').nth(1).unwrap().trim().parse().unwrap()
}

#[tokio::test]
async fn hops_of_the_guide_give_each_client_one_quota() {
    for (balancers, appended) in [
        (&["AWS Application Load Balancer"][..], " CLIENT"),
        (&["AWS Application Load Balancer"], " SOCKET"),
        (&["Azure Application Gateway"], " SOCKET"),
        (&["Azure Front Door"], " CLIENT"),
        (&["CloudFront"], "CLIENT"),
        (&["Cloudflare"], "CLIENT"),
        (&["Google Cloud"], "CLIENT,203.0.113.1"),
        (&["Fly.io"], " CLIENT, 203.0.113.1"),
        (&["CloudFront", "AWS Application Load Balancer"], "CLIENT, 203.0.113.2"),
        (&["Cloudflare", "Google Cloud"], "CLIENT,203.0.113.2,203.0.113.1"),
    ] {
        let proxies = TrustedProxies::hops(balancers.iter().copied().map(hops_of).sum());
        let extractor = key::peer_addr().behind(proxies, ForwardedHeader::XForwardedFor);
        let (service, _) = behind(&RateLimitLayer::new(Limiter::local(Quota::per_day(1)), extractor));
        for client in (0..50).flat_map(|host| [format!("192.0.2.{host}"), format!("2001:db8:{host}::1")]) {
            for (port, forged, status) in [(50_001, "", 200), (50_002, "198.51.100.1,", 429), (443, "\", ::2,,", 429)] {
                let socket = SocketAddr::new(ip(&client), port).to_string();
                let list = forged.to_owned() + &appended.replace("CLIENT", &client).replace("SOCKET", &socket);
                let answer = send(&service, request(&[("x-forwarded-for", list.trim())])).await;
                assert_eq!(answer.status, status, "{balancers:?}: {list}");
            }
        }
    }
}
