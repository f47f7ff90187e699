//! Strict admissions whose receipts reach only a part of the cluster.

use super::{handover::StrictRequests as _, *};

/// Returns nodes after their first hand-over, and a key that the last node holds. The key has one permit left.
fn net_with_voucher(count: u8, policy: PartitionPolicy) -> (Net, u64) {
    let mut net = Net::empty();
    for id in 1..=count {
        net.start(daily(id, net.now, |config| config.on_partition = policy), &addrs(1..=count));
    }
    net.wait(5);
    assert_eq!(net.redeem(0, u64::MAX), Some(true));
    let key = net.key_held_by(usize::from(count) - 1);
    assert!(net.nodes[0].check(net.now, key, 49).allowed);
    net.wait(1);
    (net, key)
}

#[test]
fn voucher_stays_valid_if_too_few_peers_confirm_its_receipt() {
    for requester in [0, 3] {
        let (mut net, key) = net_with_voucher(4, PartitionPolicy::Majority);
        net.wire = |_, frame| {
            if has_tag(frame, Tag::Handover) || has_tag(frame, Tag::Withdrawal) { vec![] } else { vec![frame.clone()] }
        };
        assert_eq!(net.redeem(requester, key), None);
        net.wire = |_, frame| if has_tag(frame, Tag::Withdrawal) { vec![] } else { vec![frame.clone()] };
        assert_eq!([net.redeem(1, key), net.redeem(1, key)], [Some(true), Some(false)], "after node {requester}");
    }
}

#[test]
fn new_owner_fetches_an_admission_that_only_its_requester_has() {
    // One of these nodes is the next owner, and lacks the receipt of the other node.
    for requester in [0, 1] {
        let (mut net, key) = net_with_voucher(3, PartitionPolicy::Available);
        net.refuses_streams = true;
        net.wire = |_, frame| if has_tag(frame, Tag::Deltas) { vec![] } else { vec![frame.clone()] };
        assert_eq!(net.redeem(requester, key), Some(true));
        net.nodes.pop();
        net.wait(10);
        assert_eq!(net.member_counts(), [2, 2]);
        assert_ne!(net.redeem(requester, key), Some(true), "requested on node {requester}");
        net.refuses_streams = false;
        net.wait(1);
        assert_eq!(net.redeem(requester, key), Some(false), "requested on node {requester}");
    }
}
