//! Measures how long it takes to apply deltas from peers to the log and the buckets.

use std::{
    collections::{HashMap, hash_map},
    time::Duration,
};

use peerlimit::{
    Quota,
    bucket::Timestamp,
    crdt::{Digest, ReplicaLog, RunId, ScopeId},
    gossip::wire::DeltaFrame,
    table::{Charge, Rule, TableOptions},
};

use crate::{
    DATAGRAM, Stopwatch, print,
    support::{
        log::{self, NOW, Peer},
        options::Options,
        rivals::BareTable,
        rounds::interleave,
    },
};

const QUOTA: Quota = Quota::per_second(1_000).burst(1_000_000);
const RUNS: u64 = 10;
/// Deltas per batch: roughly what a busy peer publishes in one flush.
const BATCH: usize = 10_000;

pub fn run(options: &Options) {
    if !options.selects("merge") {
        return;
    }
    let digests = log::digests(options.size(100_000, 20_000));
    let batches = options.size(40, 5);
    let bare = || BareTable::new(QUOTA, TableOptions { max_keys: 1 << 20, publish: true, seed: [1, 2] });

    let (mut log, table) = (log::of_others(RUNS, &digests), bare());
    let rules = Rules::from([(log::SCOPE, table.rule())]);
    let mut peers = Peers::after_first_deltas(&digests);
    let mut library = || {
        let mut watch = Stopwatch::default();
        for _ in 0..batches {
            let (run, now, frames) = peers.next_batch(&digests);
            watch.time(|| frames.iter().for_each(|frame| merge(&mut log, &table, &rules, run, frame, now)));
        }
        watch.nanos_each(batches * BATCH)
    };

    let (mut counts, plain_table) = (HashMap::new(), bare());
    for run in 0..RUNS {
        counts.extend(digests.iter().map(|digest| ((Peer::new(run).run, *digest), 1)));
    }
    let mut plain_peers = Peers::after_first_deltas(&digests);
    let mut plain = || {
        let mut watch = Stopwatch::default();
        for _ in 0..batches {
            let (run, now, frames) = plain_peers.next_batch(&digests);
            watch.time(|| frames.iter().for_each(|frame| merge_counts(&mut counts, &plain_table, run, frame, now)));
        }
        watch.nanos_each(batches * BATCH)
    };
    print("merge", &interleave(options.rounds(), &mut [Box::new(&mut library), Box::new(&mut plain)]));
}

/// The settings of each scope. Like the gossip engine, the benchmark looks them up for every delta.
type Rules = HashMap<ScopeId, Rule>;

/// Merges a frame of deltas like the gossip engine, but without its membership check, statistics and refunds.
fn merge(log: &mut ReplicaLog, table: &BareTable, rules: &Rules, run: RunId, frame: &DeltaFrame, now: Timestamp) {
    if log.holds(run, frame.from, frame.to) {
        return;
    }
    let as_of = now.saturating_sub(frame.age);
    for delta in &frame.deltas {
        let new_permits = match log.apply_delta(run, delta, now) {
            Some(new_permits) => new_permits,
            None => continue,
        };
        let permits = new_permits.charge(QUOTA.refill_time());
        if let Some(rule) = rules.get(&delta.scope)
            && permits > 0
        {
            table.table.charge(rule, delta.digest, Charge::of(permits, as_of), now);
        }
    }
    log.cover(run, frame.from, frame.to, now);
}

fn merge_counts(
    counts: &mut HashMap<(RunId, Digest), u64>,
    table: &BareTable,
    run: RunId,
    frame: &DeltaFrame,
    now: Timestamp,
) {
    let rule = table.rule();
    for delta in &frame.deltas {
        let new_permits = match counts.entry((run, delta.digest)) {
            hash_map::Entry::Occupied(mut count) => {
                let before = count.insert(delta.to.max(*count.get()));
                delta.to.saturating_sub(before)
            }
            hash_map::Entry::Vacant(vacant) => *vacant.insert(delta.to),
        };
        table.table.charge(&rule, delta.digest, Charge::of(new_permits, now), now);
    }
}

/// Creates batches of deltas. The peers take turns: each batch comes from the next peer.
struct Peers {
    peers: Vec<Peer>,
    batch: usize,
}

impl Peers {
    /// Returns peers that have already sent one delta per key, to match the log from [`log::of_others`].
    fn after_first_deltas(digests: &[Digest]) -> Self {
        let mut peers: Vec<Peer> = (0..RUNS).map(Peer::new).collect();
        for peer in &mut peers {
            peer.version = peer.version.checked_add(digests.len() as u64).expect("versions begin at 0");
        }
        Self { peers, batch: 0 }
    }

    fn next_batch(&mut self, digests: &[Digest]) -> (RunId, Timestamp, Vec<DeltaFrame>) {
        let batch = self.batch;
        self.batch += 1;
        let count = self.peers.len();
        let peer = &mut self.peers[batch % count];
        // Raise the peer's counts with every batch, or the receiver would ignore the deltas as duplicates.
        peer.permits = 1 + (batch / count) as u64;
        // Use a large stride to avoid sequential access. 7,919 is coprime to the number of keys, so no key occurs twice
        // in a batch.
        let digest_at = |index: usize| digests[(batch * BATCH + index * 7_919) % digests.len()];
        let mut frames = Vec::new();
        let mut index = 0;
        while index < BATCH {
            let until = BATCH.min(index + DATAGRAM);
            let from = peer.version;
            let deltas = (index..until).map(|index| peer.admits(digest_at(index))).collect();
            frames.push(DeltaFrame { from, to: peer.version, age: Duration::from_millis(100), deltas });
            index = until;
        }
        let now = NOW.saturating_add(Duration::from_millis(20) * u32::try_from(batch).expect("few batches"));
        (peer.run, now, frames)
    }
}
