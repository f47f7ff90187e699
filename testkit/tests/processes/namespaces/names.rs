//! Tests of nodes whose static list of peers contains a host name that does not resolve.

use hickory_server::proto::{op::ResponseCode, rr::RecordType};
use peerlimit_testkit::dns_server::Reply;
use tokio::runtime;

use super::{
    host::{Host, required},
    switch::{Families, Switch},
};

use crate::node_process::Node;

const PORT: u16 = 7946;

/// Starts a node on `host`. Its list of peers contains only `peer`.
fn start(host: &Host, peer: &str) -> Node {
    let (bind, peer) = (format!("{}:{PORT}", host.addr()), format!("{peer}:{PORT}"));
    let mut command = host.node();
    Node::spawn(command.args(["--bind", &bind, "--peer", &peer, "--discover-interval", "500ms"]))
}

#[test]
fn failed_dns_lookup_delays_readiness() {
    let switch = required(Switch::start());
    let runtime = runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let dns = switch.dns(&runtime, Families::V4);
    for (number, failure) in [(1, ResponseCode::ServFail), (3, ResponseCode::Refused)] {
        let hosts = [number, number + 1].map(|number| switch.plug(number, Families::V4).unwrap());
        for kind in [RecordType::A, RecordType::AAAA] {
            dns.reply("failing.test", kind, Reply::Code(failure));
        }
        let mut waiting = start(&hosts[0], "failing.test.");
        // Queue `members` behind `ready`, which blocks, to see how many members the node has when it becomes ready.
        waiting.send_command("ready");
        waiting.send_command("members");
        let mut alone = start(&hosts[1], "missing.test.");
        assert_eq!(alone.ask("ready"), "ready");
        dns.addresses("failing.test", &[hosts[1].addr()]);
        assert_eq!((waiting.line(), waiting.line()), ("ready".into(), "members 2".into()), "{failure}");
    }
}

#[test]
fn node_that_resolves_only_itself_waits_for_the_counts() {
    let switch = required(Switch::start());
    let runtime = runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let dns = switch.dns(&runtime, Families::V4);
    let [old, new] = [1, 2].map(|number| switch.plug(number, Families::V4).unwrap());
    dns.addresses("new.test", &[new.addr()]);
    for kind in [RecordType::A, RecordType::AAAA] {
        dns.reply("old.test", kind, Reply::Code(ResponseCode::ServFail));
    }
    let mut waiting = start(&new, &format!("old.test.:{PORT},new.test."));
    assert_eq!(waiting.ask("ready"), "ready");
    waiting.send_command("counts");
    waiting.send_command("members");
    let mut first = start(&old, &format!("{}:{PORT},missing.test.", old.addr()));
    assert_eq!(first.ask("counts"), "counts Complete");
    dns.addresses("old.test", &[old.addr()]);
    assert_eq!((waiting.line(), waiting.line()), ("counts Complete".into(), "members 2".into()));
}
