//! Measures a flush: collecting permits from the table, publishing them in the log, and encoding datagrams.

use std::hint::black_box;

use peerlimit::{
    Quota,
    crdt::{ReplicaLog, ScopedDigest},
    gossip::wire::{ClusterId, DeltaWriter, Tag, encode_frame},
    table::{TableOptions, Unpublished},
};

use crate::{
    Stopwatch,
    support::{
        log::{self, NOW},
        options::Options,
        rivals::BareTable,
        rounds::interleave,
    },
};

const QUOTA: Quota = Quota::per_second(1_000).burst(1_000_000);
const KEYS_PER_FLUSH: usize = 1_000;
const KEYS_IN_LOG: usize = 100_000;

pub fn run(options: &Options) {
    if !options.selects("publish") {
        return;
    }
    let bare = BareTable::new(QUOTA, TableOptions { max_keys: 1 << 20, publish: true, seed: [1, 2] });
    let digests = log::digests(KEYS_IN_LOG);
    let mut log = log::of_own(&digests);
    let mut unpublished = Vec::new();
    let flushes = options.size(200, 20);
    let flush_some = || {
        let mut watch = Stopwatch::default();
        for _ in 0..flushes {
            for digest in digests.iter().step_by(KEYS_IN_LOG / KEYS_PER_FLUSH) {
                let decision = bare.table.decide(&bare.rule(), *digest, 1, NOW);
                debug_assert!(decision.allowed, "all requests should be admitted");
            }
            watch.time(|| flush(&bare, &mut log, &mut unpublished));
        }
        watch.nanos_each(flushes * KEYS_PER_FLUSH)
    };
    let measured = interleave(options.rounds(), &mut [Box::new(flush_some)]);
    let nanos = measured.median(0, |nanos| *nanos);
    println!(
        "publish      | {:8.2} million cells/s: {nanos:6.1} ns/cell; a flush of {KEYS_PER_FLUSH} keys takes {:.0} us",
        1_000.0 / nanos,
        nanos * KEYS_PER_FLUSH as f64 / 1_000.0
    );
}

/// Performs the main steps of the gossip engine's flush, but does not send the datagrams.
fn flush(bare: &BareTable, log: &mut ReplicaLog, unpublished: &mut Vec<Unpublished>) {
    let cluster = ClusterId::new("");
    let mut next = Some(0);
    while let Some(from) = next {
        next = bare.table.drain_dirty_from(from, 1024, NOW, unpublished);
        let mut writer = DeltaWriter::default();
        for unpublished in unpublished.drain(..) {
            writer.push(
                &log.publish(ScopedDigest { scope: log::SCOPE, digest: unpublished.digest }, unpublished.permits, NOW),
                unpublished.age,
            );
        }
        for body in writer.finish() {
            drop(black_box(encode_frame(cluster, log.own(), Tag::Deltas, &body)));
        }
    }
}
