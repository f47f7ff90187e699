//! Buckets that refill within seconds, on a node that was cut off for longer. Its cells then cannot tell how many of the
//! missed permits still count, so it needs the levels.

use super::*;

/// Returns an owner, and a node that has missed an admission of 50 permits at 5,000 ms.
fn after_a_cut() -> [Node; 2] {
    after_a_cut_with(Duration::from_secs(2))
}

fn after_a_cut_with(refill_time: Duration) -> [Node; 2] {
    let [mut owner, node] = cluster().map(|mut node| {
        node.scope = node.replica.table.scopes().get_or_add("fast", Quota::new(100, refill_time).unwrap());
        node
    });
    let _lost = owner.change(KEY, 50, 5_000);
    [owner, node]
}

#[test]
fn delta_that_overtakes_a_level_counts_on_top_of_it() {
    let [mut owner, mut node] = after_a_cut();
    let (mut theirs, batches, _) = node.begin_sync_from(&mut owner, 5_000);
    node.receive(&owner.change(KEY, 20, 5_000));
    assert_eq!(node.count(5_000), 20);
    for _repeated in 0..2 {
        node.merge_batches(&mut theirs, &batches, 5_000);
        assert_eq!(node.count(5_000), 70);
    }
}

#[test]
fn delta_that_a_peer_has_long_lacked_is_not_charged_again() {
    let [mut owner, mut node] = after_a_cut();
    let (mut theirs, mut batches, _) = node.begin_sync_from(&mut owner, 5_000);
    node.receive(&owner.change(KEY, 20, 5_000));
    // The peer's copy of the cell is older than the refill time, and its level is from other runs.
    let mut record = batches.remove(0).records()[0].clone();
    record.cells[0].age_secs = 3;
    let mut batch = RecordBatch::new(Duration::ZERO);
    batch.push(record);
    node.merge_batches(&mut theirs, &[batch], 8_000);
    assert_eq!(node.count(8_000), 50);
}

#[test]
fn peer_gets_the_level_of_a_key_that_is_used_during_the_exchange() {
    let [mut owner, mut node] = after_a_cut();
    let (mut log_of_owner, ..) = node.begin_sync_from(&mut owner, 5_000);
    let (log_of_node, ..) = owner.begin_sync_from(&mut node, 5_000);
    let no_hot_keys = Timestamp::MAX;
    let mut transfer = Transfer::new(&owner.replica, &log_of_node, None, no_hot_keys, &[]);
    node.receive(&owner.change(KEY, 20, 5_000));
    loop {
        match transfer.next(&owner.replica, Duration::ZERO, at(5_000)) {
            SyncMessage::Records(batch) => _ = node.merge_batches(&mut log_of_owner, &[batch], 5_000),
            SyncMessage::Done(_) => break,
            _ => {}
        }
    }
    assert_eq!(node.count(5_000), 70);
}

/// A record rounds the age of its cells up to a whole second.
#[test]
fn delta_counts_on_top_of_a_level_that_refills_in_less_than_a_second() {
    let [mut owner, mut node] = after_a_cut_with(Duration::from_millis(500));
    let (mut theirs, batches, _) = node.begin_sync_from(&mut owner, 5_050);
    node.receive(&owner.change(KEY, 20, 5_050));
    node.merge_batches(&mut theirs, &batches, 5_050);
    assert_eq!(node.count(5_050), 60);
}

#[test]
fn refund_of_missed_permits_cancels_no_later_admission() {
    for has_next_delta_first in [false, true] {
        let [mut owner, mut node] = after_a_cut();
        node.receive(&owner.change(KEY, -40, 5_000));
        if has_next_delta_first {
            node.receive(&owner.change(KEY, 1, 5_000));
        }
        node.sync_from(&mut owner, 5_000);
        node.receive(&owner.change(KEY, 30, 5_000));
        assert_eq!(node.count(5_000), owner.count(5_000), "a delta came first: {has_next_delta_first}");
    }
}

/// The key has just moved, and the host of the join lacks the cell of its new owner.
#[test]
fn receipt_that_overtakes_a_join_hides_no_level() {
    let [mut host, mut owner] = after_a_cut();
    owner.sync_from(&mut host, 5_000);
    let mut newcomer = Node::joining(2, MAX_CELLS.into());
    newcomer.scope = newcomer.replica.table.scopes().get_or_add("fast", host.scope.quota());
    let (mut theirs, batches, covered) = newcomer.begin_sync_from(&mut host, 5_000);

    let broadcast = owner.change(KEY, 20, 5_000);
    let (replica, stats) = (&mut newcomer.replica, &mut Stats::default());
    let times = MergeTimes { as_of: at(5_000), now: at(5_000) };
    replica.merge_receipt((broadcast.0, &broadcast.1.deltas[0]), None, times, stats);
    replica.merge_batch(&batches[0], &theirs, times, stats, |_, _| {});
    replica.finish_receiving(&mut theirs, &covered, |_| true, |_| true, at(5_000), stats);
    replica.lineage.begin_history(None);
    newcomer.receive(&broadcast);
    assert_eq!(newcomer.count(5_000), 50);
    assert_eq!(newcomer.replica.log.version_of(broadcast.0), Version::NONE, "the key's level is still missing");
    newcomer.sync_from(&mut owner, 5_000);
    assert_eq!(newcomer.count(5_000), 70);
}

/// The member was idle for longer than the refill time, and its copy lacks the owner's last admissions.
#[test]
fn share_counts_if_its_record_overtakes_its_delta() {
    for (merged_at, count) in [(5_000, 60), (7_500, 50)] {
        let [mut owner, mut member] = cluster().map(|mut node| {
            node.scope = node.replica.table.scopes().get_or_add("fast", Quota::per_second(100));
            node.scope.controls().recall_timeout().configure(Some(Duration::from_millis(500)));
            node.replica.table.set_shares(2, 0, Duration::from_millis(300));
            node
        });
        let _overtaken = member.change(KEY, 10, 5_000);
        let _in_transit = owner.change(KEY, 50, merged_at);
        owner.sync_from(&mut member, merged_at);
        assert_eq!(owner.count(merged_at), count, "merged at {merged_at} ms");
    }
}
