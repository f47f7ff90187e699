//! The shares of mostly local scopes while the members change. Seven members have shares of 3 permits, and six of 4.

use super::*;

/// Lets one of seven members leave. The others get its leave message, but no gossip removes it from their lists.
fn leave_without_gossip(net: &mut Net) {
    net.wire = |_, frame| if has_tag(frame, Tag::Swim) { vec![] } else { vec![frame.clone()] };
    net.close_last();
    assert_eq!(net.member_counts(), [7; 6]);
    net.wire = |_, frame| vec![frame.clone()];
}

/// Returns what an owner would keep during a burst.
fn reserve(net: &Net) -> u64 {
    let owner = &net.nodes[0];
    owner.table.reserve_beside(&owner.spec.meter(), owner.key(1), 25, net.now).unwrap()
}

/// Returns what a burst on all nodes gets without the owner.
fn use_shares(net: &Net) -> usize {
    let admit = |node: &Node| node.table.admit_in_share(&node.spec.meter(), node.key(1), 1, net.now);
    net.nodes.iter().map(|node| (0..50).map_while(|_| admit(node)).count()).sum()
}

#[test]
fn reserve_covers_the_shares_before_gossip_removes_a_member_that_has_left() {
    let mut net = Net::seeded(7);
    leave_without_gossip(&mut net);
    let early_reserve = reserve(&net);

    net.wait(15);
    assert_eq!(net.member_counts(), [6; 6]);
    assert_eq!((early_reserve, use_shares(&net)), (24, 24));
}

/// That owner has lost the first leave message, or has joined after it.
#[test]
fn shares_fit_the_reserve_of_an_owner_that_does_not_know_of_a_leave_yet() {
    let mut net = Net::seeded(7);
    let former_reserve = reserve(&net);

    leave_without_gossip(&mut net);
    assert_eq!((former_reserve, use_shares(&net)), (21, 18));
}
