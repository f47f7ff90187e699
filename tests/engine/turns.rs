//! The turns of nodes that have only just started.

use peerlimit::{Op, gossip::wire::OwnerRequest};

use super::{
    exact::{NodeRequests as _, Requests as _},
    *,
};

/// Returns how many of the nodes may take the only permit of a key, if each creates the scope just before it asks.
fn turns_at_once(net: &mut Net, key: u8) -> usize {
    let may_go = |index: &usize| {
        let node = &mut net.nodes[*index];
        let spec = node.table.scopes().get_or_add(&format!("partner {key}"), Quota::per_minute(1));
        let turn = OwnerRequest {
            scope: spec.id(),
            digest: spec.digest(&[key]),
            op: Op::Peek,
            permits: 1,
            is_turn: true,
            is_settlement: false,
            limit: 0,
        };
        node.engine.handle_request(net.now, RequestId(key.into()), turn, Duration::from_millis(200));
        net.run_until(net.now.saturating_add(Duration::from_millis(1)));
        // A caller without advice goes ahead.
        !matches!(net.nodes[*index].engine.poll_reply(), Some((_, Reply::Decided(advice))) if !advice.allowed)
    };
    (0..4).filter(may_go).count()
}

#[test]
fn owner_that_lacks_the_scope_keeps_the_only_line() {
    let mut net = Net::seeded(4);
    (0..20).for_each(|key| assert_eq!(turns_at_once(&mut net, key), 1, "key {key}"));
}

#[test]
fn owner_learns_the_scope_of_a_line_although_its_first_description_is_lost() {
    let mut net = Net::seeded(2);
    let key = net.key_of(1);
    let turn = OwnerRequest { op: Op::Peek, is_turn: true, ..net.nodes[0].request_in_new_scope(key) };
    net.wire = |_, frame| if has_tag(frame, Tag::Handover) { Vec::new() } else { vec![frame.clone()] };
    let knows_scope = [1, 2].map(|id| {
        net.nodes[0].engine.handle_request(net.now, RequestId(id), turn, Duration::from_millis(200));
        net.wait(5);
        net.wire = |_, frame| vec![frame.clone()];
        net.nodes[1].table.scopes().find(turn.scope).is_some()
    });
    assert_eq!(knows_scope, [false, true]);
}

#[test]
fn owner_that_is_joining_keeps_the_only_line() {
    let mut net = Net::empty();
    (1..=4).for_each(|id| net.start(daily(id, net.now, |_| {}), &addrs(1..=4)));
    (0..20).for_each(|key| assert_eq!(turns_at_once(&mut net, key), 1, "key {key}"));
    assert_eq!(net.count_events(" Ready"), 0);
}
