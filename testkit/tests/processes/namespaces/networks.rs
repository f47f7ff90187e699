//! Tests of hosts with several networks.

use super::{
    families::advertised_with,
    host::{CABLE, required},
    switch::{Families, Switch},
};
use crate::node_process::{Node, eventually};

#[test]
fn node_advertises_its_address_in_the_chosen_network() {
    let switch = required(Switch::start());
    let host = switch.plug(1, Families::Both).unwrap();
    switch.route(&host, Families::Both).unwrap();
    // No route covers the whole of the wide networks below, so only the list of interfaces reveals these addresses.
    host.run(["ip", "addr", "add", "172.20.5.2/24", "dev", CABLE]).unwrap();
    host.run(["ip", "addr", "add", "fdaa:0:1::2/112", "dev", CABLE, "nodad"]).unwrap();
    let advertised = |bind, network| advertised_with(&host, &["--bind", bind, "--advertise-network", network]);
    for (bind, network, expected) in [
        ("0.0.0.0:7946", "10.0.0.0/8", "10.78.1.1"),
        ("0.0.0.0:7946", "172.16.0.0/12", "172.20.5.2"),
        ("0.0.0.0:7946", "0.0.0.0/0", "10.78.1.1"),
        ("[::]:7946", "172.20.5.0/24", "172.20.5.2"),
        ("[::]:7946", "fdaa::/16", "fdaa:0:1::2"),
    ] {
        assert_eq!(advertised(bind, network), Ok(expected.parse().unwrap()), "{network}");
    }
    for (bind, network, hint) in [
        ("0.0.0.0:7946", "192.168.0.0/16", "this host has an address"),
        ("10.78.1.1:7946", "172.16.0.0/12", "10.78.1.1:7946"),
        ("[::]:7946", "fe80::/10", "this host has an address"),
        ("0.0.0.0:7946", "fdaa::/16", "bind [::]"),
    ] {
        let problem = advertised(bind, network).unwrap_err();
        assert!(problem.contains(&format!("advertise_network is {network}")) && problem.contains(hint), "{problem}");
    }
}

#[test]
fn nodes_join_through_a_network_that_they_do_not_advertise() {
    let switch = required(Switch::start());
    let hosts = [1, 2].map(|number| {
        let host = switch.plug(number, Families::V4).unwrap();
        host.run(["ip", "addr", "add", &format!("172.20.5.{number}/24"), "dev", CABLE]).unwrap();
        host
    });
    let mut nodes = hosts.each_ref().map(|host| {
        let mut command = host.node();
        command.args(["--bind", "0.0.0.0:7946", "--advertise-network", "172.16.0.0/12", "--rate", "50/d"]);
        Node::spawn(command.args(["--peer", "10.78.1.1:7946"]))
    });
    assert!(nodes[0].ask("check ann 50").contains("allowed=true"));
    eventually("the key is spent on both nodes", || nodes[1].ask("peek ann").contains("allowed=false"));
    let mut members = nodes[1].members();
    members.sort_unstable();
    assert_eq!(members, ["172.20.5.1:7946", "172.20.5.2:7946"]);
}
