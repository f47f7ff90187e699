//! Tests of hosts that vanish from their address.

use std::process::Stdio;

use super::{
    host::{CABLE, Host, required},
    switch::{Families, Switch},
};
use crate::node_process::{Node, eventually};

/// Starts a node whose seed is the host 1.
fn start(host: &Host, args: &[&str]) -> Node {
    let mut command = host.node();
    command.args(["--bind", "0.0.0.0:7946", "--advertise-network", "10.78.0.0/16", "--peer", "10.78.1.1:7946"]);
    Node::spawn(command.args(["--rate", "1/d"]).args(args).stderr(Stdio::piped()))
}

/// The kernel never gives up on the vanished hosts here, and TCP is closed. So an update that has to wait for their
/// datagrams never arrives, and the test need not measure a delay.
fn updates_pass_vanished_hosts(vanished: u8) {
    const KEYS: u32 = 420;
    let switch = required(Switch::start());
    let hosts: Vec<_> = (1..=vanished + 3).map(|number| switch.plug(number, Families::V4).unwrap()).collect();
    let mut nodes: Vec<_> = hosts.iter().map(|host| start(host, &["--suspicion-timeout", "10m"])).collect();
    for node in &mut nodes {
        assert_eq!(node.ask("counts"), "counts Complete");
        eventually("the node knows all members", || node.members().len() == hosts.len());
    }
    nodes.truncate(3);
    hosts[3..].iter().for_each(|host| drop(host.run(["ip", "addr", "flush", "dev", CABLE]).unwrap()));
    // The default queue for a host is as large as the send buffer, which mixed sizes would then not quite fill.
    let arp = ["ip", "ntable", "change", "name", "arp_cache", "dev", CABLE, "mcast_probes", "1000", "queue", "1000"];
    hosts[0].run(arp).unwrap();
    hosts[0].run(["ip", "neigh", "flush", "dev", CABLE]).unwrap();
    hosts[0].run(["iptables", "-w", "-A", "INPUT", "-p", "tcp", "-j", "DROP"]).unwrap();

    // On a busy machine, updates share datagrams, so no fixed number of keys is sure to fill the buffer.
    let mut round = 0;
    eventually("the send buffer is full", || {
        round += 1;
        nodes[0].send_command(&format!("each filler{round}- 35 140"));
        while nodes[0].line().starts_with("admitted") {}
        hosts[0].run(["nstat", "--ignore", "--noupdate", "UdpSndbufErrors"]).unwrap().contains("UdpSndbufErrors")
    });

    nodes[0].send_command(&format!("each key {KEYS} 140"));
    for node in &mut nodes[1..] {
        eventually("the last key is spent", || node.ask(&format!("peek key{}", KEYS - 1)).contains("allowed=false"));
    }
}

#[test]
fn one_vanished_host_holds_up_no_update() {
    updates_pass_vanished_hosts(1);
}

#[test]
fn five_vanished_hosts_hold_up_no_update() {
    updates_pass_vanished_hosts(5);
}

#[test]
#[ignore = "starts 43 hosts"]
fn weekly_vanished_rack_holds_up_no_update() {
    updates_pass_vanished_hosts(40);
}

#[test]
fn host_with_a_new_address_causes_warnings_about_advertise() {
    let switch = required(Switch::start());
    let hosts = [1, 2].map(|number| switch.plug(number, Families::V4).unwrap());
    let mut nodes = hosts.each_ref().map(|host| start(host, &["--peer", "10.78.1.9:7946"]));
    nodes.iter_mut().for_each(|node| eventually("the node has a peer", || node.members().len() == 2));
    hosts[1].run(["ip", "addr", "flush", "dev", CABLE]).unwrap();
    hosts[1].run(["ip", "addr", "add", "10.78.1.9/16", "dev", CABLE]).unwrap();
    eventually("the moved node warns", || nodes[1].logged("set `advertise`") == 1);
    assert!(nodes[1].ask("problems").contains("address_lost"));
    eventually("its peer warns", || nodes[0].logged("`advertise` address") != 0);
}
