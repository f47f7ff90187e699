//! In-flight limits in one engine.

use super::*;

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
