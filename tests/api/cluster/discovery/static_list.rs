//! Discovery from a list of addresses and host names.

use super::*;

#[tokio::test]
async fn duplicates_are_removed_and_names_are_resolved() {
    let list = StaticDiscoverer::new(["192.0.2.2:1", " [2001:db8::1]:2 ", "192.0.2.1:3", "192.0.2.2:1"]);
    assert_eq!(round(&list).await, addresses(&["192.0.2.1:3", "192.0.2.2:1", "[2001:db8::1]:2"]));

    let found = StaticDiscoverer::new(["localhost:7946".to_owned()]).discover().await.unwrap();
    assert!(found.iter().all(|address| address.ip().is_loopback() && address.port() == 7946));
    assert!(!found.is_empty());
}

#[tokio::test]
async fn unknown_name_does_not_affect_other_entries() {
    // Names under `invalid` never exist (RFC 6761).
    let list = StaticDiscoverer::new(["no-such-peer.invalid:7946", "192.0.2.1:7946"]);
    for _ in 0..2 {
        assert_eq!(list.discover().await.unwrap(), addresses(&["192.0.2.1:7946"]));
    }
}

#[tokio::test]
async fn error_contains_the_malformed_entry() {
    for entry in ["nonsense", "host:99999", ":7946", "::1:7946", ""] {
        let entries = ["192.0.2.1:7946", entry];
        for error in [
            StaticDiscoverer::new(entries).validate().unwrap_err(),
            StaticDiscoverer::new(entries).discover().await.unwrap_err(),
        ] {
            assert!(error.to_string().contains(&format!("{entry:?}")), "{error}");
            assert!(matches!(error, DiscoverError::Invalid { .. }));
        }
    }
}

#[tokio::test]
async fn empty_list_is_valid_and_finds_no_peers() {
    let list = StaticDiscoverer::new([] as [String; 0]);
    assert_eq!(list.discover().await.unwrap(), []);
}
