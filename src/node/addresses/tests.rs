use super::*;

#[test]
fn network_contains_exactly_the_addresses_with_its_prefix() {
    for (network, inside, outside) in [
        ("10.0.0.0/8", "10.255.255.255", "11.0.0.0"),
        ("172.20.3.4/12", "172.16.0.0", "172.32.0.0"),
        ("10.0.0.2/32", "10.0.0.2", "10.0.0.3"),
        ("0.0.0.0/0", "203.0.113.1", "::1"),
        ("fdaa::/16", "fdaa:0:1::2", "fdab::"),
        ("fd00::2/128", "fd00::2", "fd00::3"),
    ] {
        let network = Network::parse(network).unwrap();
        assert!(network.contains(inside.parse().unwrap()) && network.contains(network.sample()), "{network}");
        assert!(!network.contains(outside.parse().unwrap()), "{network}");
    }
}

#[test]
fn only_local_routes_are_interface_addresses() {
    let fib_trie = "Main:
  +-- 0.0.0.0/0 3 0 5
     |-- 0.0.0.0
        /0 universe UNICAST
     +-- 10.1.2.0/24 2 0 2
        |-- 10.1.2.0
           /24 link UNICAST
        |-- 10.1.2.3
           /32 host LOCAL
        |-- 10.1.2.255
           /32 link BROADCAST
     |-- 127.0.0.0
        /8 host LOCAL
Local:
        |-- 10.1.2.3
           /32 host LOCAL
";
    let if_inet6 = "fdaa0000000000000000000000000002 02 70 00 80     eth0\n";
    let found: Vec<_> = parse_interfaces(fib_trie, if_inet6).iter().map(ToString::to_string).collect();
    assert_eq!(found, ["10.1.2.3", "fdaa::2"]);
}

#[test]
fn discovered_addresses_are_sorted_by_family_and_owner() {
    let addrs = |texts: &[&str]| texts.iter().map(|text| text.parse().unwrap()).collect::<Vec<SocketAddr>>();
    let local = "0.0.0.0:1".parse().unwrap();
    let own = "127.0.0.9:1";
    // The first two are what `localhost:1` resolves to.
    let found = addrs(&["127.0.0.1:1", "[::1]:1", "[::ffff:127.0.0.1]:2", "[::1]:2"]);
    assert_eq!(
        Found::sort(found, local, own.parse().unwrap()),
        Found { usable: addrs(&[own, own, "127.0.0.1:2"]), other_family: addrs(&["[::1]:2"]) }
    );
}
