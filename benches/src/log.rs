//! Creates replica logs with many cells.

use std::time::Duration;

use peerlimit::{
    bucket::Timestamp,
    crdt::{Delta, Digest, DigestKey, Epoch, LogLimits, ReplicaLog, RunId, Salt, ScopeId, ScopedDigest, Version},
};

/// The run id of the node that owns the logs.
const OWN: RunId = RunId::from_raw(u64::MAX);
/// The fixed timestamp used for all updates.
const NOW: Timestamp = Timestamp::from_millis(1_000);
const LIMITS: LogLimits = LogLimits { max_cells: 1 << 25, max_runs: 64 };

/// The scope of all keys.
const SCOPE: ScopeId = ScopeId::from_raw(0x70e5_c0de);

/// Returns the digests of `count` different keys.
pub fn digests(count: usize) -> Vec<Digest> {
    let hasher = DigestKey::PUBLIC.hasher("");
    (0..count).map(|key| hasher.digest(format!("user:{key}").as_bytes())).collect()
}

fn empty() -> ReplicaLog {
    ReplicaLog::new(OWN, LIMITS, Duration::from_secs(600), Salt::new([1, 2]))
}

/// Returns a log filled with updates from peers: one delta per peer and key.
pub fn of_others(peer_count: u64, digests: &[Digest]) -> ReplicaLog {
    let mut log = empty();
    for run in (1..=peer_count).map(RunId::from_raw) {
        let mut version = Version::NONE;
        for &digest in digests {
            version = Version::from_raw(version.raw() + 1);
            let delta = Delta { scope: SCOPE, digest, epoch: Epoch::default(), from: 0, to: 1, version };
            log.apply_delta(run, &delta, NOW);
        }
        log.cover(run, Version::NONE, version, NOW);
    }
    log
}

/// Returns the log of a node that has published one permit for each key.
pub fn of_own(digests: &[Digest]) -> ReplicaLog {
    let mut log = empty();
    for digest in digests {
        log.publish(ScopedDigest { scope: SCOPE, digest: *digest }, 1, NOW);
    }
    log
}
