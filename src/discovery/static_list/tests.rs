use std::sync::{
    Barrier,
    atomic::{AtomicUsize, Ordering},
};

use super::*;

#[test]
fn addresses_and_names_with_a_port_are_parsed() {
    for text in ["10.1.2.3:7946", "[::1]:7946", "[fe80::1%2]:7946"] {
        assert_eq!(ParsedEntry::parse(text), Ok(ParsedEntry::Address(text.parse().unwrap())), "{text}");
    }
    for host in ["localhost", "a.example.", "peer-0.peers.default.svc", "_a._udp.b", "my_app_1", "7up.example"] {
        let expected = ParsedEntry::Name { host: host.to_owned(), port: 65535 };
        assert_eq!(ParsedEntry::parse(&format!("{host}:65535")), Ok(expected), "{host}");
    }
}

#[test]
fn one_string_may_hold_several_entries() {
    for list in [
        "a:1,[::1]:2",
        "a:1 [::1]:2",
        "a:1; [::1]:2;",
        "\u{feff}# peers\r\na:1 # first\r\n\r\n\t[::1]:2\r\n",
        "a:1\r[::1]:2",
        "[a:1, [::1]:2]",
        r#"["a:1", "[::1]:2"]"#,
    ] {
        let peers = StaticDiscoverer::new([list]);
        assert_eq!(peers.entries.iter().map(|entry| &entry.text).collect::<Vec<_>>(), ["a:1", "[::1]:2"], "{list:?}");
        assert!(peers.validate().is_ok());
    }
    assert!(StaticDiscoverer::split("[::1], [::2]").eq(["[::1]", "[::2]"]));
    assert!(StaticDiscoverer::new([" "]).validate().is_err());
}

#[test]
fn errors_explain_why_an_entry_is_malformed() {
    for (text, hint) in [
        ("", "empty"),
        ("nonsense", "port is missing"),
        ("host:", "1 to 65535"),
        ("host:99999", "1 to 65535"),
        ("host:0", "1 to 65535"),
        ("host:+80", "1 to 65535"),
        ("host:http", "1 to 65535"),
        (":7946", "name is missing"),
        (".:7946", "name is missing"),
        ("::1:7946", "brackets"),
        ("2001:db8::1", "brackets"),
        ("[::1]", "not an IPv6 address"),
        ("[::1]:0", "1 to 65535"),
        ("[::1:7946", "not an IPv6 address"),
        ("[host]:7946", "not an IPv6 address"),
        ("http://host:7946", "URL"),
        ("a b:7946", "only letters"),
        ("a,b:7946", "only letters"),
        ("a..b:7946", "between two dots"),
        ("bücher.example:7946", "xn--"),
        ("10.1.2:7946", "IPv4"),
        ("256.1.1.1:7946", "IPv4"),
        ("0.0.0.0:7946", "unspecified"),
        ("[::]:7946", "unspecified"),
        ("224.0.0.1:7946", "multicast"),
    ] {
        let problem = ParsedEntry::parse(text).expect_err(text);
        assert!(problem.contains(hint), "{text:?} gave {problem:?}");
    }
    let long = "a".repeat(64);
    assert!(check_host(&long).unwrap_err().contains("63"));
    assert!(check_host(&[long[1..].to_owned().as_str(); 4].join(".")).unwrap_err().contains("253"));
}

/// A fake lookup. The host name determines its result.
fn scripted(host: &str) -> LookupResult {
    match host {
        "good" => Ok(vec![[192, 0, 2, 1].into(); 2]),
        "missing" => Ok(Vec::new()),
        "fails" => Err(io::Error::other("temporary failure")),
        _ => panic!("the lookup panics"),
    }
}

async fn round(list: &StaticDiscoverer) -> (Vec<SocketAddr>, Result<(), DiscoverError>) {
    let mut found = Vec::new();
    let result = list.round(scripted, Duration::from_secs(60), &mut found).await;
    (found, result)
}

#[tokio::test]
async fn unresolvable_names_do_not_affect_other_entries() {
    let (found, result) = round(&StaticDiscoverer::new(["missing:1 fails:1 panics:1 good:7946 192.0.2.2:7946"])).await;
    assert_eq!(found, ["192.0.2.1:7946".parse().unwrap(), "192.0.2.2:7946".parse().unwrap()]);
    assert!(result.is_err());
}

#[tokio::test]
async fn empty_result_is_an_error_only_if_a_lookup_failed() {
    let (found, result) = round(&StaticDiscoverer::new(["missing:1", "missing:2"])).await;
    assert!(found.is_empty() && result.is_ok());
    let error = round(&StaticDiscoverer::new(["missing:1", "fails:1"])).await.1.unwrap_err();
    let source = std::error::Error::source(&error).unwrap().to_string();
    assert_eq!(source, "fails:1: temporary failure");
}

#[tokio::test]
async fn concurrent_discovery_rounds_find_the_same_addresses() {
    let list = StaticDiscoverer::new(["good:1"]);
    let (first, second, third) = tokio::join!(round(&list), round(&list), round(&list));
    for (found, result) in [first, second, third] {
        assert_eq!((found, result.ok()), (vec!["192.0.2.1:1".parse().unwrap()], Some(())));
    }
}

#[tokio::test]
async fn slow_lookup_is_not_started_again_after_a_timeout() {
    static STARTED: AtomicUsize = AtomicUsize::new(0);
    static END: Barrier = Barrier::new(2);
    fn slow(_: &str) -> LookupResult {
        STARTED.fetch_add(1, Ordering::Relaxed);
        END.wait();
        scripted("good")
    }
    let list = StaticDiscoverer::new(["slow:1"]);
    let mut found = Vec::new();
    for _ in 0..3 {
        assert!(list.round(slow, Duration::ZERO, &mut found).await.is_err());
    }
    END.wait();
    list.round(slow, Duration::from_secs(60), &mut found).await.unwrap();
    assert_eq!(found, ["192.0.2.1:1".parse().unwrap()]);
    assert_eq!(STARTED.load(Ordering::Relaxed), 1);
}
