//! Tests of IPv4 and IPv6, and of the address that a node advertises to its peers.

use std::{
    io::Write as _,
    net::{IpAddr, SocketAddr},
    process::Stdio,
};

use super::{
    host::{CABLE, Host, required},
    pods::{Pod, Pods, Publish, see_each_other},
    switch::{Families, Switch},
};
use crate::node_process::eventually;

/// Checks that the pods share one bucket: if one pod consumes permits, all other pods must have fewer permits left.
fn assert_one_shared_bucket(pods: &mut [Pod]) {
    eventually("they see each other", || see_each_other(pods));
    pods.iter_mut().for_each(|pod| assert_eq!(pod.node.ask("ready"), "ready"));
    let [first, others @ ..] = pods else { return };
    let spent = first.node.ask("check shared 50");
    assert!(spent.starts_with("check shared allowed=true remaining=0 "), "{spent}");
    // Buckets start with 50 permits, so a pod with 45 or fewer must have received the first pod's update.
    let most = 45;
    for pod in others {
        eventually("an update has arrived", || {
            // Buckets are full again after half a second, so each attempt must consume new permits.
            let _more = first.node.ask("check shared 10");
            let peeked = pod.node.ask("peek shared");
            let remaining = peeked.split(' ').find_map(|word| word.strip_prefix("remaining=")).unwrap();
            remaining.parse::<u32>().unwrap() <= most
        });
    }
}

#[test]
fn ipv6_only_pods_form_one_cluster() {
    let mut pods = Pods::start(Publish::NotReadyToo, Families::V6);
    // `--advertise` is not set, so each pod must determine its own address.
    let mut all: Vec<_> =
        (1..=3).map(|number| pods.pod_with(number, |_| vec!["--bind".into(), "[::]:7946".into()])).collect();
    assert_one_shared_bucket(&mut all);
    for pod in &mut all {
        assert!(pod.node.members().iter().all(|addr| addr.starts_with("[fd00:78::1:")), "{:?}", pod.node.members());
    }
}

#[test]
fn dual_stack_pods_form_one_cluster() {
    for advertised in [
        ["10.78.1.1:7946", "10.78.1.2:7946", "10.78.1.3:7946"],
        ["10.78.1.1:7946", "[fd00:78::1:2]:7946", "[fd00:78::1:3]:7946"],
    ] {
        let mut pods = Pods::start(Publish::NotReadyToo, Families::Both);
        // DNS lists two addresses for each pod, but each pod advertises only one of them.
        let mut all: Vec<_> = (1..)
            .zip(advertised)
            .map(|(number, addr)| {
                let words = ["--bind", "[::]:7946", "--advertise", addr];
                pods.pod_with(number, |_| words.map(String::from).to_vec())
            })
            .collect();
        assert_one_shared_bucket(&mut all);
        for pod in &mut all {
            let mut members = pod.node.members();
            members.sort_unstable();
            assert_eq!(members, advertised, "{} sees a member at an address that is not advertised", pod.name);
        }
    }
}

fn advertised(host: &Host, bind: &str) -> Result<IpAddr, String> {
    advertised_with(host, &["--bind", bind])
}

/// Starts a node, and returns the IP address that it advertises. If startup fails, returns its stderr output.
pub(super) fn advertised_with(host: &Host, args: &[&str]) -> Result<IpAddr, String> {
    let mut command = host.node();
    command.args(args).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut process = command.spawn().unwrap();
    // Writing fails if the process has already exited.
    let _exited = process.stdin.take().unwrap().write_all(b"members\n");
    let output = process.wait_with_output().unwrap();
    let (stdout, stderr) = (String::from_utf8(output.stdout).unwrap(), String::from_utf8(output.stderr).unwrap());
    let own = stdout.lines().find_map(|line| line.strip_prefix("member addr=")?.split(' ').next());
    match own {
        Some(addr) => Ok(addr.parse::<SocketAddr>().unwrap().ip()),
        None => Err(stderr),
    }
}

#[test]
fn node_bound_to_all_addresses_advertises_its_source_address() {
    use Families::{Both, V4, V6};
    let switch = required(Switch::start());
    let cases = [
        ("0.0.0.0:7946", V4, V4),
        ("0.0.0.0:7946", Both, V4),
        ("[::]:7946", V6, V6),
        ("[::]:7946", Both, V6),
        // The socket can receive IPv4 and IPv6, but the host has a route only for IPv4.
        ("[::]:7946", V4, V4),
    ];
    for (number, (bind, has, expected)) in (1..).zip(cases) {
        let host = switch.plug(number, has).unwrap();
        switch.route(&host, has).unwrap();
        let expected = expected.addrs(number)[0].0;
        assert_eq!(advertised(&host, bind).as_ref(), Ok(&expected), "bound to {bind}, with {has:?}");
    }
}

#[test]
fn host_without_a_default_route_advertises_its_only_address() {
    let switch = required(Switch::start());
    for (number, has, bind, expected) in [
        (1, Families::V4, "0.0.0.0:7946", Families::V4),
        (2, Families::V4, "[::]:7946", Families::V4),
        (3, Families::V6, "[::]:7946", Families::V6),
        (4, Families::Both, "0.0.0.0:7946", Families::V4),
    ] {
        let host = switch.plug(number, has).unwrap();
        assert_eq!(advertised(&host, bind), Ok(expected.addrs(number)[0].0), "bound to {bind}, with {has:?}");
    }
}

#[test]
fn link_local_address_is_not_advertised() {
    let switch = required(Switch::start());
    let host = switch.plug(1, Families::V4).unwrap();
    // Give the host a default route with a link-local source address. This happens in practice when an IPv6 router
    // advertises no prefix.
    host.run(["ip", "addr", "add", "fe80::1:1/64", "dev", CABLE, "nodad"]).unwrap();
    host.run(["ip", "route", "add", "default", "via", "fe80::1", "dev", CABLE]).unwrap();
    // With two other addresses, the node cannot fall back to its only one.
    host.run(["ip", "addr", "add", "10.79.0.1/24", "dev", CABLE]).unwrap();
    let problem = advertised(&host, "[::]:7946").unwrap_err();
    assert!(problem.contains("set `advertise`"), "{problem}");
    switch.route(&host, Families::V4).unwrap();
    assert_eq!(advertised(&host, "[::]:7946"), Ok(Families::V4.addrs(1)[0].0));
}

#[test]
fn node_that_finds_no_address_to_advertise_fails_with_a_hint() {
    let switch = required(Switch::start());
    let (one, other) = (switch.plug(1, Families::Both).unwrap(), switch.plug(2, Families::V6).unwrap());
    // Neither node has a usable default route. The first host has none, and several addresses. The second has only an
    // IPv6 route, but its node binds to IPv4.
    one.run(["ip", "addr", "add", "10.79.0.1/24", "dev", CABLE]).unwrap();
    switch.route(&other, Families::V6).unwrap();
    for (host, bind) in [(&one, "0.0.0.0:7946"), (&one, "[::]:7946"), (&other, "0.0.0.0:7946")] {
        let problem = advertised(host, bind).unwrap_err();
        assert!(problem.contains(bind) && problem.contains("set `advertise`"), "{problem}");
    }
}
