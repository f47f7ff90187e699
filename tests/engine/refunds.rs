//! Refunds that find their bucket full must not cancel later requests of their node.

use super::*;

fn refund(net: &mut Net, permits: u64) {
    let node = &net.nodes[0];
    let _state = node.table.refund(&node.spec.meter(), node.key(1), permits, net.now);
}

#[test]
fn small_refund_revives_no_earlier_surplus() {
    let mut net = Net::seeded(2);
    refund(&mut net, 40);
    net.wait(5);
    refund(&mut net, 1);
    assert!(net.nodes[0].check(net.now, 1, 30).allowed);
    net.wait(5);
    // The second refund may have crossed one of a peer.
    net.nodes.iter().for_each(|node| assert_eq!(node.remaining(net.now, 1), 21));
}

#[test]
fn refund_of_refilled_permits_of_a_minute_cancels_nothing() {
    let mut net = Net::empty();
    (1..=2).for_each(|id| net.start(Node::with_quota(id, net.now, Quota::per_minute(600), |_| {}), &addrs([1])));
    net.wait(5);
    assert!(net.nodes[0].check(net.now, 1, 40).allowed);
    net.wait(5);
    refund(&mut net, 30);
    assert!(net.nodes[0].check(net.now, 1, 100).allowed);
    // Halfway between two permits, because nodes round the levels that they exchange.
    net.run_until(net.now.saturating_add(Duration::from_millis(1_050)));
    assert_eq!(net.nodes[0].remaining(net.now, 1), 510);
}

#[test]
fn flush_of_a_leaving_node_cancels_nothing() {
    let mut net = Net::seeded(2);
    refund(&mut net, 5);
    assert!(net.nodes[0].check(net.now, 1, 5).allowed);
    net.nodes[0].engine.leave(net.now);
    // The next flush is due before the peer has answered.
    net.now = net.now.saturating_add(Duration::from_millis(200));
    net.nodes[0].engine.handle_timeout(net.now);
    net.settle();
    net.wait(5);
    assert_eq!(net.nodes[1].remaining(net.now, 1), 45);
}

/// In an exact scope, the next member gets the refunds of a stalled owner.
#[test]
fn refund_finds_an_admission_that_a_stall_has_held_back() {
    for stall in [600, 1_000, 2_000, 2_900] {
        let node = |id| Node::with_quota(id, at(1_000), Quota::per_day(100), |_| {});
        let mut net = Net::joined(vec![node(1), node(2)], |_, frame| vec![frame.clone()]);
        net.run_until(at(10_000));
        assert!(net.nodes[1].check(at(10_000), 1, 5).allowed);
        let stalled = net.nodes.pop().unwrap();
        net.refuses_streams = true;
        net.run_until(at(10_300));
        let node = &net.nodes[0];
        let _state = node.table.refund(&node.spec.meter(), node.key(1), 4, at(10_300));
        net.run_until(at(10_000 + stall));
        net.nodes.push(stalled);
        assert!(net.nodes[1].check(net.now, 2, 5).allowed);
        net.run_until(at(11_000 + stall));
        assert_eq!([0, 1].map(|index| net.nodes[index].remaining(net.now, 1)), [99; 2], "after {stall} ms");
    }
}
