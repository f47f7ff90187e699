//! In-flight limits in one or two engines.

use std::task::Waker;

use peerlimit::gossip::wire::{Claims, SlotMessage};

use super::{exact::Requests as _, *};

#[test]
fn own_claims_are_applied_in_bounded_steps() {
    const KEYS: usize = 5_000;
    let mut node = Node::new(1, at(0), |_| {});
    node.engine.handle_found(at(0), &[]);
    let (slots, limit, timeout) = (node.engine.slots(), Arc::new(1.into()), Duration::from_secs(1));
    for key in 0..KEYS {
        let (digest, limit, when_silent) = (node.key(key as u64), Arc::clone(&limit), WhenSilent::Wait);
        let request = SlotRequest { digest, limit, max_wait: Duration::ZERO, max_waiting: 0, timeout, when_silent };
        assert!(slots.enter(at(0), request).is_err());
    }
    let mut now = at(0);
    while node.engine.slot_claims() < KEYS {
        let before = node.engine.slot_claims();
        node.engine.handle_timeout(now);
        assert!(node.engine.slot_claims() <= before + KEYS / 2 && now < at(200));
        now = now.max(node.engine.poll_timeout().min(now.saturating_add(Duration::from_millis(10))));
    }
}

/// Returns whether a node gets the only slot of a key.
fn gets_slot(net: &mut Net, index: usize, key: u64) -> bool {
    let slots = net.nodes[index].engine.slots();
    let request = SlotRequest {
        digest: net.nodes[index].key(key),
        limit: Arc::new(1.into()),
        max_wait: Duration::ZERO,
        max_waiting: 0,
        timeout: Duration::from_millis(50),
        when_silent: WhenSilent::Wait,
    };
    let ticket = slots.enter(net.now, request).expect_err("only the engine grants slots");
    net.nodes[index].engine.handle_slot_changes(net.now);
    net.settle();
    net.run_until(net.now.saturating_add(Duration::from_millis(100)));
    slots.poll(net.now, ticket, Waker::noop()).expect("an outcome within the timeout") == SlotOutcome::Granted
}

#[test]
fn owner_that_drops_the_claims_of_a_holder_grants_none_of_its_slots() {
    let mut net = exact::net();
    let key = net.key_of(1);
    assert!(gets_slot(&mut net, 0, key));
    // After a forged number, all datagrams of the holder look outdated, until the owner starts afresh.
    net.wire = |_, _| Vec::new();
    for number in [u64::MAX].into_iter().chain([0; 100]) {
        let claims = SlotMessage::Claims(Claims { number, base: number, claims: Vec::new(), inventory: None });
        let frame = encode_frame(cluster(), net.nodes[0].run(), Tag::Slots, &claims.encode());
        net.nodes[1].engine.handle_datagram(net.now, &frame);
    }
    assert_eq!(net.nodes[1].engine.slot_claims(), 0);
    assert!(!gets_slot(&mut net, 1, key));

    net.wire = |_, frame| vec![frame.clone()];
    assert!(!gets_slot(&mut net, 1, key));
    net.nodes[0].engine.slots().release(net.now, net.nodes[0].key(key));
    net.nodes[0].engine.handle_slot_changes(net.now);
    net.settle();
    assert!(gets_slot(&mut net, 1, key));
}
