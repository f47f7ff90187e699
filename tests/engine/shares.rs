//! The shares of mostly local scopes while the members change.

use super::{exact::has_tag, networks::Deployment as _, *};

#[test]
fn reserve_covers_the_shares_before_gossip_removes_a_member_that_has_left() {
    let mut net = Net::seeded(7);
    net.wire = |_, frame| if has_tag(frame, Tag::Swim) { vec![] } else { vec![frame.clone()] };
    net.close_last();
    assert_eq!(net.member_counts(), [7; 6]);
    let owner = &net.nodes[0];
    let reserve = owner.table.reserve_beside(&owner.spec.meter(), owner.key(1), 25, net.now).unwrap();

    // Seven members have shares of 3 permits, and six have shares of 4.
    net.wire = |_, frame| vec![frame.clone()];
    net.wait(15);
    assert_eq!(net.member_counts(), [6; 6]);
    let shares: u64 = net.nodes.iter().map(|node| node.table.largest_share(&node.spec.meter(), node.key(1))).sum();
    assert_eq!((reserve, shares), (24, 24));
}
