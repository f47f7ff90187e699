//! A key whose slow quota has ended on one node, while updates with that quota are still on their way.

use crate::table::Adopt;

use super::*;

const FORMER: Quota = Quota::per_day(20);

/// Returns two nodes whose scope refills a permit each millisecond. The key lacks one permit of the former quota.
fn with_former_quota() -> [Node; 2] {
    let [mut owner, mut peer] = cluster().map(|mut node| {
        node.scope = node.replica.table.scopes().get_or_add("fast", Quota::per_second(1_000).burst(10));
        node
    });
    let (table, digest) = (&peer.replica.table, peer.digest(KEY));
    let meter =
        table.meter_for_update(&peer.scope, digest, Some(KeyQuota::new(None, FORMER)), Adopt::Always, at(1_000));
    let _state = table.charge(&meter, digest, 1, at(1_000));
    let unpublished = table.take_key(peer.scope.index(), digest, at(1_000)).unwrap();
    peer.replica.publish(&[unpublished], at(1_000), |_| {});
    owner.sync_from(&mut peer, 1_000);
    assert_eq!(quota_of(&owner), Some(FORMER));
    [owner, peer]
}

fn quota_of(node: &Node) -> Option<Quota> {
    node.replica.table.meter_of_bucket(&node.scope, node.digest(KEY)).1.map(|own| own.quota)
}

fn end_former_quota(node: &Node, now: u64) {
    node.replica.table.apply_quota(&node.scope.meter(), node.digest(KEY), at(now));
    assert_eq!(quota_of(node), None);
}

#[test]
fn outdated_record_brings_back_neither_a_quota_nor_refilled_permits() {
    for has_charged in [false, true] {
        let [mut owner, mut peer] = with_former_quota();
        end_former_quota(&owner, 2_000);
        if has_charged {
            let _delayed = owner.change(KEY, 10, 2_000);
        }
        let (mut theirs, ..) = owner.begin_sync_from(&mut peer, 2_000);
        let (_, batches, _) = Node::new(2).begin_sync_from(&mut peer, 2_000);
        owner.merge_batches(&mut theirs, &batches, 2_050);
        assert_eq!((quota_of(&owner), owner.count(2_100)), (None, 0), "has charged: {has_charged}");
    }
}
