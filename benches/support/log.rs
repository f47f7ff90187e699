//! Creates replica logs with many cells, and deltas to merge into these logs.

use std::time::Duration;

use peerlimit::{
    bucket::Timestamp,
    crdt::{Delta, Digest, DigestKey, Epoch, LogLimits, ReplicaLog, RunId, Salt, ScopeId, ScopedDigest, Version},
};

/// The run id of the node that owns the logs.
const OWN: RunId = RunId::from_raw(u64::MAX);
/// The fixed timestamp used for all updates.
pub const NOW: Timestamp = Timestamp::from_millis(1_000);
const LIMITS: LogLimits = LogLimits { max_keys: 1 << 21, max_cells: 1 << 25, max_runs: 64 };

/// The scope of all keys.
pub const SCOPE: ScopeId = ScopeId::from_raw(0x70e5_c0de);

/// Returns the digests of `count` different keys.
pub fn digests(count: usize) -> Vec<Digest> {
    let hasher = DigestKey::PUBLIC.hasher("");
    (0..count).map(|key| hasher.digest(format!("user:{key}").as_bytes())).collect()
}

pub fn empty() -> ReplicaLog {
    ReplicaLog::new(OWN, LIMITS, Duration::from_secs(600), Salt::new([1, 2]))
}

/// Returns a log filled with updates from peers: one delta per peer and key.
pub fn of_others(peer_count: u64, digests: &[Digest]) -> ReplicaLog {
    let mut log = empty();
    for run in 0..peer_count {
        let mut peer = Peer::new(run);
        for digest in digests {
            let delta = peer.admits(*digest);
            log.apply_delta(peer.run, &delta, NOW);
        }
        log.cover(peer.run, Version::NONE, peer.version, NOW);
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

/// A peer that sends deltas. Each delta reports that the peer has admitted one more permit for a key.
pub struct Peer {
    pub run: RunId,
    pub version: Version,
    /// The count from which the next delta starts. Set it to the key's current count before calling [`Peer::admits`].
    pub permits: u64,
}

impl Peer {
    /// Creates a peer that has admitted nothing yet. Each peer needs a unique `number`; note that [`of_others`] uses
    /// `0..peer_count`.
    pub fn new(number: u64) -> Self {
        Self { run: RunId::from_raw(number + 1), version: Version::NONE, permits: 0 }
    }

    pub fn admits(&mut self, digest: Digest) -> Delta {
        self.version = Version::from_raw(self.version.raw() + 1);
        Delta {
            scope: SCOPE,
            digest,
            epoch: Epoch::default(),
            from: self.permits,
            to: self.permits + 1,
            version: self.version,
        }
    }
}
