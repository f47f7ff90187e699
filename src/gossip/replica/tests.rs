//! Situations that need an exact order of deltas and records. The tests deliver each of them by hand.

use crate::{
    bucket::Quota,
    crdt::Digest,
    gossip::{
        lineage::Report,
        tests::{addr, at, run},
        transfer::Transfer,
        wire::{DeltaFrame, NodeName, SumEntry, SumKind, SyncMessage},
    },
    table::{KeyQuota, TableOptions},
};

use super::*;

const MAX_CELLS: u8 = 16;
const KEY: u8 = 0;

/// A founder of the cluster, with one scope of 100 permits a day. Times are in milliseconds.
struct Node {
    replica: Replica,
    scope: Arc<ScopeSpec>,
}

/// A frame, with its sender and the time at which it was sent.
struct Push(RunId, DeltaFrame, u64);

/// Returns nodes that have known each other from their start.
fn cluster<const N: usize>() -> [Node; N] {
    std::array::from_fn(|number| {
        let mut node = Node::new(number as u16);
        (0..N).filter(|peer| *peer != number).for_each(|peer| node.replica.note_new_run(run(peer as u16), at(0)));
        node
    })
}

impl Node {
    fn new(number: u16) -> Self {
        Self::with_log(number, MAX_CELLS.into())
    }

    fn with_log(number: u16, max_cells: usize) -> Self {
        let mut config = EngineConfig::new(NodeName::default(), addr(number), run(number));
        config.limits.max_cells = max_cells;
        let table = Arc::new(Table::new(TableOptions { max_keys: 1 << 10, publish: true, seed: [1, 2] }));
        let scope = table.scopes().get_or_add("", Quota::per_day(100));
        let mut replica = Replica::new(&config, table, Timestamp::MAX, at(0));
        replica.lineage.begin_history(None);
        replica.set_peers(2, 0, at(0));
        Self { replica, scope }
    }

    fn digest(&self, key: u8) -> Digest {
        self.scope.digest(&[key])
    }

    /// Admits permits, or refunds them if they are negative, and publishes that.
    fn change(&mut self, key: u8, permits: i64, now: u64) -> Push {
        let table = &self.replica.table;
        let meter = self.scope.meter();
        let digest = self.digest(key);
        let change = if permits < 0 { Table::refund } else { Table::spend };
        let _state = change(table, &meter, digest, permits.unsigned_abs(), at(now));
        let unpublished = table.take_key(self.scope.index(), digest, at(now)).unwrap();
        let from = self.replica.log.own_version();
        let mut deltas = Vec::new();
        self.replica.publish(&unpublished, at(now), |delta| deltas.push(delta));
        let to = self.replica.log.own_version();
        Push(self.replica.log.own(), DeltaFrame { from, to, age: Duration::ZERO, deltas, quotas: Vec::new() }, now)
    }

    /// Pushes all cells out of the log.
    fn fill_log(&mut self, now: u64) -> Vec<Push> {
        (1..=MAX_CELLS).map(|key| self.change(key, 1, now)).collect()
    }

    fn receive(&mut self, Push(sender, frame, now): &Push) {
        assert!(
            self.replica
                .merge_frame(
                    *sender,
                    frame,
                    false,
                    MergeTimes { as_of: at(*now), now: at(*now) },
                    &mut Stats::default()
                )
                .is_some()
        );
    }

    /// Runs the half of an exchange in which the peer sends its records.
    fn sync_from(&mut self, peer: &mut Self, now: u64) {
        let receiver = &mut self.replica;
        let sender = &mut peer.replica;
        let now = at(now);
        let stats = &mut Stats::default();
        let report = |of: &Replica| Report::new(of.held_runs(now).collect(), Some(of.summary(false, now)));
        let mut theirs = PeerLog::new(report(sender), now);
        let mut ours = PeerLog::new(report(receiver), now);
        receiver.compare(&mut theirs, |_| true, now);
        sender.compare(&mut ours, |_| true, now);
        let mut transfer = Transfer::new(sender, &ours, None, now, &[]);
        loop {
            match transfer.next(sender, Duration::ZERO, now) {
                SyncMessage::Records(batch) => {
                    batch.notes().into_iter().for_each(|notes| theirs.notes.clone_from(notes));
                    receiver.admit_batch(&mut theirs, &batch, false);
                    assert_eq!(
                        receiver.merge_batch(&batch, &theirs, MergeTimes { as_of: now, now }, stats, |_, _| {}),
                        0,
                        "partial merges"
                    );
                }
                SyncMessage::Done(covered) => {
                    return receiver.finish_receiving(&mut theirs, &covered, |_| true, |_| true, now, stats);
                }
                _ => {}
            }
        }
    }

    fn count(&self, now: u64) -> u64 {
        let table = &self.replica.table;
        let digest = self.digest(KEY);
        table.missing(&table.meter_of_bucket(&self.scope, digest).0, digest, at(now)).permits()
    }
}

#[test]
fn credit_outlasts_a_record_with_later_admissions() {
    let [mut admitting, mut refunding, mut peer, mut node] = cluster();
    refunding.receive(&admitting.change(KEY, 10, 1_000));
    let refund = refunding.change(KEY, -10, 1_000);
    peer.receive(&refund);
    node.receive(&refund);
    // The record does not show that this admission is too late for the credit.
    let _lost = peer.change(KEY, 15, 3_000);
    node.sync_from(&mut peer, 4_000);
    assert_eq!(node.count(4_000), 15);
    node.sync_from(&mut admitting, 5_000);
    assert_eq!(node.count(5_000), 15);
}

#[test]
fn record_settles_a_refund_that_a_delta_has_hidden() {
    let mut peer = Node::with_log(0, 1_000);
    let mut node = Node::new(1);
    node.receive(&peer.change(KEY, 50, 1_000));
    node.receive(&peer.change(KEY, -1, 3_000));
    // Only the node drops the cell of the refunds, so it has no baseline for the last delta.
    node.fill_log(4_000).iter().for_each(|push| peer.receive(push));
    let _lost = peer.change(KEY, -5, 5_000);
    node.receive(&peer.change(KEY, -3, 6_000));
    assert_eq!(node.count(6_000), 46);
    node.sync_from(&mut peer, 7_000);
    assert_eq!(node.count(7_000), 41);
}

#[test]
fn founder_charges_the_missed_permits_of_a_new_member() {
    let [mut founder, mut member] = [0, 1].map(Node::new);
    founder.change(KEY, 30, 1_000);
    let _lost = member.change(KEY, 20, 2_000);
    founder.replica.meet_run(run(1), 0, at(20_000));
    founder.receive(&member.change(KEY, -15, 20_000));
    assert_eq!(founder.count(20_000), 35);
}

#[test]
fn sum_keeps_its_quota_when_a_peer_is_ahead() {
    let [mut peer, mut node] = cluster();
    // The peer drops cells that the node lacks. It has cells of the key, but neither its count nor its quota.
    peer.fill_log(1_000);
    peer.change(KEY, 5, 2_000);
    node.receive(&peer.change(KEY, -5, 2_000));
    let key = ScopedDigest { scope: node.scope.id(), digest: node.digest(KEY) };
    let quota = Some(KeyQuota::new(None, Quota::per_minute(60)));
    let report = SumEntry { key, quota, kind: SumKind::Admitted, amount: 20, age: Duration::ZERO };
    node.replica.merge_sum(&report, MergeTimes { as_of: at(3_000), now: at(3_000) }, &mut Stats::default());
    node.sync_from(&mut peer, 3_000);
    assert_eq!([node.count(3_000), node.count(13_000)], [20, 10]);
}

#[test]
fn late_update_has_refilled_for_its_age() {
    let [mut peer, mut node] = cluster();
    let Push(sender, frame, sent) = peer.change(KEY, 10, 1_000);
    // A permit refills in 864 s.
    let arrival = sent + 2_000_000;
    node.receive(&Push(sender, DeltaFrame { age: Duration::from_secs(2_000), ..frame }, arrival));
    assert_eq!([node.count(arrival), peer.count(arrival)], [8, 8]);
}

#[test]
fn cells_that_follow_the_level_of_a_summer_count_once() {
    let [mut summer, mut node] = cluster();
    let _lost = summer.change(KEY, 60, 1_000);
    let key = ScopedDigest { scope: node.scope.id(), digest: node.digest(KEY) };
    let amount = summer.replica.table.missing(&summer.scope.meter(), key.digest, at(2_000)).raw();
    let level = SumEntry { key, quota: None, kind: SumKind::Level, amount, age: Duration::ZERO };
    node.replica.merge_sum(&level, MergeTimes { as_of: at(2_000), now: at(2_000) }, &mut Stats::default());
    node.sync_from(&mut summer, 3_000);
    assert_eq!(node.count(3_000), 60);
}
