//! Tests of real networks: seeds with several addresses, closed TCP ports, and addresses that get new owners.

use super::*;

const ALIAS: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::new(10, 96, 0, 1)), 80);

#[test]
fn seed_is_joined_at_an_address_that_it_does_not_advertise() {
    for secrets in [None, Some(Secrets::parse(&"5a".repeat(32)).unwrap())] {
        let mut net = Net::empty();
        // All nodes have the same settings, so the seed also announces itself to its own alias.
        net.aliases.insert(ALIAS, SocketAddr::from(([10, 0, 0, 1], 7_946)));
        net.start(daily(1, net.now, |config| config.secrets.clone_from(&secrets)), &[ALIAS]);
        assert!(net.nodes[0].check(at(1_000), 1, 50).allowed);
        net.wait(3);
        assert_eq!(net.nodes[0].engine.drops().total(), 0, "{:?}", net.nodes[0].engine.drops());
        net.start(daily(2, net.now, |config| config.secrets.clone_from(&secrets)), &[ALIAS]);
        net.wait(1);
        assert_eq!(net.member_counts(), [2, 2]);
        assert_eq!(net.nodes[1].engine.members()[0].addr, net.nodes[0].addr);
        assert_eq!(net.nodes[1].remaining(net.now, 1), 0);
        assert_eq!((net.count_events("1 Ready"), net.count_events("OnlyNewcomersReachable")), (1, 0));
    }
}

/// Starts two nodes that report virtual IPs. `ALIAS` leads to the first node.
fn behind_alias() -> Net {
    let mut net = Net::empty();
    net.aliases.insert(ALIAS, SocketAddr::from(([10, 0, 0, 1], 7_946)));
    for id in 1..=2 {
        net.start(daily(id, net.now, |config| config.reports_virtual_ip = true), &[ALIAS]);
        net.wait(3);
    }
    net
}

/// Gives all nodes this answer of discovery every ten seconds. Returns the number of reports so far.
fn virtual_ips_after(net: &mut Net, rounds: u32, answer: &[SocketAddr]) -> usize {
    for _ in 0..rounds {
        net.nodes.iter_mut().for_each(|node| node.engine.handle_found(net.now, answer));
        net.wait(10);
    }
    net.count_events("VirtualIp")
}

#[test]
fn virtual_ip_is_reported_once_after_a_minute() {
    let mut net = behind_alias();
    assert_eq!([6, 1, 20].map(|rounds| virtual_ips_after(&mut net, rounds, &[ALIAS])), [0, 1, 1]);
    // So far, the address has led the first node back to itself.
    net.aliases.insert(ALIAS, net.nodes[1].addr);
    assert_eq!(virtual_ips_after(&mut net, 8, &[ALIAS]), 2);
}

#[test]
fn addresses_of_nodes_and_a_brief_single_alias_are_no_virtual_ip() {
    let mut net = behind_alias();
    let [first, second] = [0, 1].map(|node| net.nodes[node].addr);
    let stale = SocketAddr::from(([10, 0, 0, 9], 7_946));
    for answer in [&[ALIAS, second][..], &[first], &[first, second], &[stale], &[]] {
        assert_eq!(virtual_ips_after(&mut net, 5, &[ALIAS]), 0, "before {answer:?}");
        assert_eq!(virtual_ips_after(&mut net, 9, answer), 0, "{answer:?}");
    }
}

#[test]
fn node_stays_isolated_if_its_seed_advertises_a_dead_address() {
    let mut net = Net::empty();
    net.start(daily(1, net.now, |config| config.advertise = ALIAS), &[]);
    net.start(daily(2, net.now, |_| {}), &[net.nodes[0].addr]);
    net.wait(10);
    // An alert needs a steady state.
    for _ in 0..120 {
        let stats = net.nodes[1].engine.stats();
        assert_eq!((stats.members, stats.found), (1, 1), "at {:?}", net.now);
        net.wait(1);
    }
}

#[test]
fn closed_tcp_port_is_reported_once_until_it_opens() {
    let mut net = Net::seeded(1);
    assert!(net.nodes[0].check(net.now, 1, 50).allowed);
    net.wait(1);
    net.refuses_streams = true;
    net.start(daily(2, net.now, |_| {}), &[net.nodes[0].addr]);
    let failing = |net: &Net| net.nodes.iter().filter(|node| node.engine.stats().sync_failing).count();
    net.wait(10);
    assert_eq!((failing(&net), net.nodes[1].remaining(net.now, 1)), (2, 50));
    net.wait(30);
    assert_eq!((failing(&net), net.count_events("SyncFailing")), (2, 2));
    net.refuses_streams = false;
    net.wait(2);
    assert_eq!((failing(&net), net.count_events("SyncRecovered")), (0, 2));
    assert_eq!(net.nodes[1].remaining(net.now, 1), 0);
}

#[test]
fn crashed_peers_are_not_mistaken_for_a_closed_tcp_port() {
    for (count, survivors) in [(2, 1), (4, 2), (8, 1), (8, 2)] {
        // The crashes meet the probes and the exchanges at different moments.
        for delay in (0..60).map(|step| Duration::from_millis(step * 700)) {
            let mut net = Net::seeded(count);
            net.run_until(net.now.saturating_add(delay));
            net.nodes.truncate(survivors);
            net.wait(40);
            assert!(delay != Duration::ZERO || net.nodes[0].engine.stats().syncs_failed > 0);
            assert_eq!(net.count_events("SyncFailing"), 0, "{survivors} of {count} survive after {delay:?}");
        }
    }
}

#[test]
fn member_that_has_left_is_not_contacted() {
    let mut net = Net::seeded(3);
    let left = net.close_last();
    // This node learns of the departure only from gossip.
    net.start(daily(4, net.now, |_| {}), &[net.nodes[0].addr]);
    net.wait(1);
    assert_eq!(net.count_datagrams_to(left), 0);
}

#[test]
fn last_member_stops_contacting_what_discovery_has_dropped() {
    let mut net = Net::seeded(2);
    let both = [net.nodes[0].addr, net.nodes[1].addr];
    net.nodes[0].engine.handle_found(net.now, &both);
    let left = net.close_last();
    net.nodes[0].engine.handle_found(net.now, &both[..1]);
    assert_eq!(net.count_datagrams_to(left), 0);
}

#[test]
fn lost_member_is_contacted_every_second_despite_many_deploys() {
    let mut net = Net::seeded(2);
    let seed = [net.nodes[0].addr];
    for id in 10..30 {
        net.start(daily(id, net.now, |_| {}), &seed);
        net.wait(2);
        net.close_last();
    }
    net.start(daily(3, net.now, |_| {}), &seed);
    net.wait(10);
    let lost = net.nodes.pop().unwrap().addr;
    net.wait(100);
    assert_eq!(net.count_datagrams_to(lost), 2 * 30);
}

#[test]
fn restarted_seed_rejoins_before_the_next_discovery_round() {
    let mut net = Net::seeded(3);
    net.links.clear();
    net.nodes.swap(0, 2);
    net.close_last();
    net.wait(100);
    net.start(daily(1, net.now, |config| config.run = RunId::from_raw(100)), &[]);
    net.wait(2);
    assert_eq!(net.member_counts(), [3, 3, 3]);
}
