//! Updates that a node has missed, and that reach it late or in a level.

use super::*;

/// Like [`cluster`], with the number of cells in each log.
fn cluster_with_logs<const N: usize>(max_cells: [u8; N]) -> [Node; N] {
    std::array::from_fn(|number| {
        let mut node = Node::with_log(number as u16, max_cells[number].into());
        (0..N).filter(|peer| *peer != number).for_each(|peer| node.replica.note_new_run(run(peer as u16), at(0)));
        node
    })
}

#[test]
fn exchange_adds_the_permits_that_a_delta_without_a_baseline_has_overtaken() {
    let [mut peer, mut node] = cluster_with_logs([u8::MAX, MAX_CELLS]);
    node.receive(&peer.change(KEY, 10, 1_000));
    node.fill_log(2_000).iter().for_each(|push| peer.receive(push));
    let overtaken = peer.change(KEY, 5, 3_000);
    node.receive(&peer.change(KEY, 1, 3_000));
    node.receive(&overtaken);
    let _lost = node.change(KEY, 30, 3_000);
    node.sync_from(&mut peer, 4_000);
    assert_eq!(node.count(4_000), 46);
}

#[test]
fn delta_counts_once_if_a_level_has_overtaken_it() {
    let [mut admitting, mut peer, mut node] = cluster_with_logs([u8::MAX, MAX_CELLS, u8::MAX]);
    let first = admitting.change(KEY, 10, 1_000);
    let overtaken = admitting.change(KEY, 5, 2_000);
    node.receive(&first);
    peer.receive(&first);
    peer.receive(&overtaken);
    peer.fill_log(2_001);
    // The last message of the exchange has not arrived, so the version does not count as received.
    let (mut theirs, batches, _) = node.begin_sync_from(&mut peer, 2_002);
    node.merge_batches(&mut theirs, &batches, 2_002);
    assert_eq!(node.count(2_002), 15);

    let Push(sender, frame, _) = overtaken;
    let times = MergeTimes { as_of: at(2_003), now: at(2_003) };
    node.replica.merge_frame(sender, &frame, false, times, &mut Stats::default());
    assert_eq!(node.count(2_003), 15, "after the overtaken delta");
    node.receive(&admitting.change(KEY, 1, 3_000));
    assert_eq!(node.count(3_000), 16, "after the next delta of its cell");
}

#[test]
fn peer_gets_the_level_of_a_cell_that_is_dropped_during_the_exchange() {
    let [mut node, mut peer] = cluster();
    let _lost = node.change(KEY, 10, 1_000);
    let (mut log_of_node, ..) = peer.begin_sync_from(&mut node, 2_000);
    let (log_of_peer, ..) = node.begin_sync_from(&mut peer, 2_000);
    let mut transfer = Transfer::new(&node.replica, &log_of_peer, None, at(2_000), &[]);
    node.fill_log(2_000);
    loop {
        match transfer.next(&node.replica, Duration::ZERO, at(2_000)) {
            SyncMessage::Records(batch) => _ = peer.merge_batches(&mut log_of_node, &[batch], 2_000),
            SyncMessage::Done(_) => break,
            _ => {}
        }
    }
    assert_eq!(peer.count(2_000), 10);
}

#[test]
fn founder_with_a_full_log_adds_the_cells_of_a_run_that_only_a_peer_has_met() {
    let [mut ended, mut peer] = cluster();
    ended.change(KEY, 20, 1_000);
    peer.sync_from(&mut ended, 1_000);
    let mut founder = Node::new(2);
    founder.change(KEY, 30, 1_000);
    founder.fill_log(2_000);
    founder.sync_from(&mut peer, 3_000);
    assert_eq!(founder.count(3_000), 50);
}

#[test]
fn refund_of_a_lost_admission_frees_no_other_permits() {
    let [mut peer, mut node] = cluster();
    node.change(KEY, 30, 1_000);
    let _lost = peer.change(KEY, 20, 2_000);
    node.receive(&peer.change(KEY, -15, 3_000));
    assert_eq!(node.count(3_000), 35);
}

#[test]
fn credit_cancels_no_admission_of_a_record_that_is_certainly_later() {
    let [mut admitting, mut refunding, mut peer, mut node] = cluster();
    refunding.receive(&admitting.change(KEY, 10, 1_000));
    node.receive(&refunding.change(KEY, -10, 1_000));
    // The node is in sync with the peer long after the refund.
    node.receive(&peer.change(u8::MAX, 1, 5_000));
    let _lost = peer.change(KEY, 15, 6_000);
    node.sync_from(&mut peer, 7_000);
    assert_eq!(node.count(7_000), 15);
}

#[test]
fn exchange_that_begins_during_a_load_undoes_no_refund() {
    let [mut host, mut stale, mut node, mut ended] = cluster();
    let admission = host.change(KEY, 50, 1_000);
    [&mut stale, &mut node, &mut ended].into_iter().for_each(|peer| peer.receive(&admission));
    // The refund remains only in the level of the host.
    host.replica.lineage.note_start(run(3), 500);
    host.receive(&ended.change(KEY, -40, 2_000));
    host.replica.forget_runs_if(|forgotten, _| forgotten == run(3));
    node.replica.lineage.note_start(run(0), 0);
    let (mut load, batches, _) = node.begin_sync_from(&mut host, 3_000);
    node.merge_batches(&mut load, &batches, 3_000);
    assert_eq!(node.count(3_000), 10);

    let _lost = stale.change(KEY, 1, 3_000);
    let (mut theirs, batches, _) = node.begin_sync_from(&mut stale, 3_000);
    let times = MergeTimes { as_of: at(3_000), now: at(3_000) };
    for batch in &batches {
        node.replica.admit_batch(&mut theirs, batch, load.is_load());
        node.replica.merge_batch(batch, &theirs, times, &mut Stats::default(), |_, _| {});
    }
    assert_eq!(node.count(3_000), 11);
}
