//! Tests of memory use. Decisions on known keys must not allocate. Buckets and cells must not use more heap memory than
//! documented.
//!
//! Allocations are counted per thread, so the tests can run in parallel.

use std::time::Duration;

use allocation_counter::measure;
use peerlimit::{
    Limiter, ManualClock, Quota,
    bucket::Timestamp,
    crdt::{Delta, Digest, DigestKey, Epoch, LogLimits, ReplicaLog, RunId, Salt, ScopeId, Version},
    table::{Table, TableOptions},
};

/// The documented maximum of heap bytes per bucket, for a table that is nearly full.
const BYTES_PER_BUCKET: u64 = TableOptions::BYTES_PER_BUCKET as u64;
/// The documented maximum of heap bytes per cell of the replica log. Tested with one and with ten cells per key.
const BYTES_PER_CELL: u64 = LogLimits::BYTES_PER_CELL as u64;
const MILLION: usize = 1_000_000;

/// A quota so large that no request is refused.
const AMPLE: Quota = Quota::per_second(1_000_000).burst(1_000_000);
const NOW: Timestamp = Timestamp::from_millis(1_000);

fn digests(count: usize) -> Vec<Digest> {
    let hasher = DigestKey::PUBLIC.hasher("");
    (0..count).map(|key| hasher.digest(format!("user:{key}").as_bytes())).collect()
}

/// Makes ten decisions on each key. Returns the number of allocations.
fn allocations(limiter: &Limiter, keys: &[String]) -> u64 {
    let decide = || keys.iter().cycle().take(10 * keys.len()).filter(|key| limiter.check(key).allowed).count();
    measure(|| assert!(decide() <= 10 * keys.len())).count_total
}

#[test]
fn decision_on_a_known_key_does_not_allocate() {
    let keys: Vec<String> = (0..1_000).map(|key| format!("user:{key}")).collect();
    for quota in [AMPLE, Quota::per_hour(1)] {
        let limiter = Limiter::local_with_clock(quota, ManualClock::new());
        for key in &keys {
            assert!(limiter.allow(key));
        }
        assert_eq!(allocations(&limiter, &keys), 0, "{quota:?}");
    }
    // Repeat the measurement with the system's clock.
    let limiter = Limiter::local(AMPLE);
    assert!(keys.iter().all(|key| limiter.allow(key)));
    assert_eq!(allocations(&limiter, &keys), 0);
}

/// The bucket table of a cluster node, which records admitted permits for publishing to peers.
struct Publishing {
    table: Table,
    digests: Vec<Digest>,
    peers: usize,
}

impl Publishing {
    fn with_peers(peers: usize) -> Self {
        let table = Table::new(TableOptions { max_keys: 1 << 16, publish: true, seed: [1, 2] });
        Self { table, digests: digests(1_000), peers }
    }

    /// Makes ten decisions on each key.
    fn decide(&self) {
        let spec = self.table.scopes().get_or_add("", AMPLE);
        for digest in self.digests.iter().cycle().take(10 * self.digests.len()) {
            assert!(self.table.decide(&spec.meter(), *digest, 1, NOW).allowed);
        }
    }

    /// Returns the total number of memory allocations during decisions on known keys.
    fn allocations(&self) -> u64 {
        self.table.scopes().set_peers(self.peers, 0);
        self.decide();
        let mut unpublished = Vec::new();
        self.table.drain_dirty(NOW, &mut unpublished);
        assert_eq!(unpublished.len(), self.digests.len());
        measure(|| self.decide()).count_total
    }
}

#[test]
fn recording_admissions_for_peers_does_not_allocate() {
    assert_eq!(Publishing::with_peers(0).allocations(), 0);
    assert_eq!(Publishing::with_peers(9).allocations(), 0);
}

#[test]
fn drain_into_a_preallocated_vec_does_not_allocate() {
    let publishing = Publishing::with_peers(0);
    publishing.decide();
    let mut unpublished = Vec::new();
    publishing.table.drain_dirty(NOW, &mut unpublished);
    unpublished.clear();
    publishing.decide();
    assert_eq!(measure(|| publishing.table.drain_dirty(NOW, &mut unpublished)).count_total, 0);
    assert_eq!(unpublished.len(), publishing.digests.len());
}

/// Runs `build`, which creates a collection of a million items. Returns the heap bytes per item.
fn bytes_each<T>(build: impl FnOnce() -> T) -> u64 {
    let mut built = None;
    let info = measure(|| built = Some(build()));
    // Drop the collection only now: `measure` counts just the bytes that are still allocated when it returns.
    drop(built);
    u64::try_from(info.bytes_current).unwrap_or(u64::MAX).div_ceil(MILLION as u64)
}

#[test]
fn bucket_takes_at_most_the_documented_memory() {
    let digests = digests(MILLION);
    let bytes = bytes_each(|| {
        let table = Table::new(TableOptions { max_keys: 1 << 20, publish: false, seed: [1, 2] });
        let spec = table.scopes().get_or_add("", AMPLE);
        for digest in &digests {
            assert!(table.decide(&spec.meter(), *digest, 1, NOW).allowed);
        }
        table
    });
    assert!(bytes <= BYTES_PER_BUCKET, "{bytes} bytes per bucket");
}

/// The replica log of a node that receives updates from other nodes.
struct Receiver {
    log: ReplicaLog,
    versions: u64,
}

impl Receiver {
    fn new() -> Self {
        let limits = LogLimits { max_cells: 1 << 24, max_runs: 64 };
        Self {
            log: ReplicaLog::new(RunId::from_raw(0), limits, Duration::from_secs(600), Salt::new([1, 2])),
            versions: 0,
        }
    }

    /// Simulates updates in which every peer increments its permit count for every key. `from` is the old count.
    fn receive<'a>(&mut self, peers: u64, digests: impl Iterator<Item = &'a Digest> + Clone, from: u64) {
        let scope = ScopeId::of("");
        for run in (1..=peers).map(RunId::from_raw) {
            for (digest, version) in digests.clone().zip((self.versions + 1..).map(Version::from_raw)) {
                let delta = Delta { scope, digest: *digest, epoch: Epoch::default(), from, to: from + 1, version };
                // A key that is drawn twice rises only once.
                if self.log.cell_of(delta.key(), run).is_none_or(|cell| cell.count.permits < delta.to) {
                    self.log.apply_delta(run, &delta, NOW);
                }
            }
        }
        self.versions += MILLION as u64 / peers;
    }
}

#[test]
fn cell_takes_at_most_the_documented_memory() {
    for runs in [1, 10] {
        let digests = digests(MILLION / runs as usize);
        let bytes = bytes_each(|| {
            let mut receiver = Receiver::new();
            receiver.receive(runs, digests.iter(), 0);
            assert_eq!(receiver.log.cells(), MILLION);
            receiver
        });
        assert!(bytes <= BYTES_PER_CELL, "{bytes} bytes per cell with {runs} runs");
    }
}

#[test]
fn cell_updates_rarely_allocate() {
    for runs in [1, 10] {
        let digests = digests(MILLION / runs as usize);
        // Update keys in pseudo-random order to fragment the log's index: each update leaves a hole where the old entry
        // was.
        let draw = |nth: u64| {
            let mixed = (nth ^ nth >> 33).wrapping_mul(0xff51_afd7_ed55_8ccd);
            &digests[(mixed ^ mixed >> 33) as usize % digests.len()]
        };
        let mut allocations = 0;
        let bytes = bytes_each(|| {
            let mut receiver = Receiver::new();
            receiver.receive(runs, digests.iter(), 0);
            let each = digests.len() as u64;
            receiver.receive(runs, (0..each).map(draw), 1);
            allocations = measure(|| receiver.receive(runs, (each..2 * each).map(draw), 2)).count_total;
            assert_eq!(receiver.log.cells(), MILLION);
            receiver
        });
        assert!(allocations <= MILLION as u64 / 32, "{allocations} allocations for a million cells with {runs} runs");
        assert!(bytes <= BYTES_PER_CELL, "{bytes} bytes per cell with {runs} runs");
    }
}
