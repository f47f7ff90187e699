//! Nodes that start from snapshots.

use peerlimit::{
    snapshot::{self, Checked, LockEngine, Restorer},
    table::{Table, TableOptions},
};

use super::{handover::StrictRequests as _, *};

struct Idle(Engine);

impl LockEngine for Idle {
    fn with<T>(&mut self, work: impl FnOnce(&mut Engine) -> T) -> T {
        work(&mut self.0)
    }
}

/// Saves a snapshot of a node, and returns its successor at the same address.
fn restarted(node: Node, now: Timestamp) -> Node {
    let wall = Duration::from_nanos(now.as_nanos());
    let mut config = EngineConfig::new(NodeName::default(), node.addr, RunId::from_raw(node.run().raw() + 100));
    config.started = wall.as_millis() as u64;
    config.expects_snapshots = true;
    config.counts_timeout = Duration::from_secs(20);

    let mut former = Idle(node.engine);
    let mut bytes = Vec::new();
    snapshot::publish_pending(&mut former, || now);
    snapshot::write(&mut former, wall, || now, &mut bytes).unwrap();

    let table = Arc::new(Table::new(TableOptions { max_keys: 1 << 10, publish: true, seed: [1, 2] }));
    let spec = table.scopes().get_or_add("default", node.spec.quota());
    let mut restorer = Restorer::new(Restoration::new(&config, Arc::clone(&table), now));
    restorer.add(&Checked::read(&*bytes).unwrap(), &*bytes, wall, now).unwrap();
    Node { engine: Engine::restored(config, restorer.finish(), now), table, spec, addr: node.addr }
}

/// Returns two nodes that have just lost contact.
fn partitioned_pair() -> Net {
    let mut net = Net::seeded(2);
    net.wire = |_, _| Vec::new();
    net.refuses_streams = true;
    net
}

/// Returns a working network without nodes, and the successors of both nodes.
fn after_restart(net: Net) -> (Net, [Node; 2]) {
    let mut nodes = net.nodes.into_iter();
    let successors = std::array::from_fn(|_| restarted(nodes.next().unwrap(), net.now));
    (Net { now: net.now, ..Net::empty() }, successors)
}

#[test]
fn restored_counts_are_not_reported_as_waived_while_discovery_fails() {
    let mut net = Net::seeded(1);
    assert!(net.nodes[0].check(net.now, 1, 30).allowed);
    let mut node = restarted(net.nodes.remove(0), net.now);
    node.engine.expect_discovery();
    net.nodes.push(node);
    for moment in ["before the timeout", "after the timeout"] {
        net.wait(15);
        assert_eq!(net.nodes[0].engine.counts_status(), CountsStatus::Restored, "{moment}");
    }
    net.nodes[0].engine.waive_counts(net.now);
    assert_eq!((net.nodes[0].engine.counts_status(), net.nodes[0].remaining(net.now, 1)), (CountsStatus::Restored, 20));
}

#[test]
fn last_snapshot_keeps_a_refund_that_awaits_its_admission() {
    let mut net = partitioned_pair();
    assert!(net.nodes[0].check(net.now, 1, 30).allowed);
    let node = &net.nodes[1];
    let _state = node.table.refund(&node.spec.meter(), node.key(1), 20, net.now);
    net.wait(5);
    net.nodes.iter_mut().for_each(|node| node.engine.leave(net.now));
    net.wait(10);

    let (mut net, successors) = after_restart(net);
    successors.into_iter().for_each(|node| net.start(node, &addrs(1..=2)));
    net.wait(5);
    assert_eq!([0, 1].map(|index| net.nodes[index].remaining(net.now, 1)), [40; 2]);
}

#[test]
fn node_without_a_snapshot_grants_no_voucher_that_only_the_snapshot_of_a_peer_has() {
    let mut net = partitioned_pair();
    for key in [0, 1] {
        assert!(net.nodes[key].check(net.now, key as u64, 50).allowed);
    }
    let (mut net, [first, second]) = after_restart(net);
    net.start(first, &addrs([1]));
    net.start(daily(3, net.now, |_| {}), &addrs([1]));
    net.start(second, &addrs([2]));
    net.wait(5);

    // The second snapshot cannot spread yet, and the reports of the hand-over do not mention its updates.
    net.refuses_streams = true;
    net.nodes[2].engine.handle_found(net.now, &addrs(1..=3));
    net.wait(2);
    assert_eq!((net.member_counts(), net.count_events(" Ready")), (vec![3; 3], 3));
    assert_eq!(net.redeem(1, 1), None);

    net.refuses_streams = false;
    net.wait(3);
    assert_eq!([0, 1, 2].map(|key| net.redeem(1, key)), [Some(false), Some(false), Some(true)]);
}
