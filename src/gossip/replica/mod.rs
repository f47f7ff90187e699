//! This node's copy of the cluster's counts: the buckets, and the log of recent updates.
//!
//! A bucket reflects every update that the log has or had. Only this module writes the log, so that both stay in sync.
//! It knows nothing of members or sockets.
//!
//! | module | holds |
//! |---|---|
//! | `deltas` | updates that peers push |
//! | `records` | records from anti-entropy |
//! | `outcome` | the decision how a peer's level combines with what this node knows |
//! | `peer_log` | the comparison of a peer's log with that of this node |
//! | `unmatched` | refunds that arrive before their admissions, and the reverse |
//! | `scopes` | scopes that peers have created before this node |
//! | `real_levels` | the levels of buckets while this node may use only a share of the quota |
//! | `restored` | levels that come from snapshots |
//! | `sweep` | eviction of idle buckets and cells |

mod deltas;
mod outcome;
mod peer_log;
mod real_levels;
mod records;
mod restored;
mod scopes;
mod sweep;
mod unmatched;

use std::{sync::Arc, time::Duration};

use crate::{
    bucket::{Gcra, Missing, Timestamp},
    crdt::{Delta, ReplicaLog, RunId, ScopeId, ScopedDigest, Version},
    table::{Charge, Meter, ScopeSpec, Table, Unpublished},
};

use super::{EngineConfig, Stats, wire::Fidelity};

pub(super) use peer_log::PeerLog;

use deltas::Update;
use real_levels::RealLevels;
use restored::Restored;
use scopes::LateScopes;
use sweep::Sweep;
use unmatched::{Kind, Unmatched};

pub(super) struct Replica {
    log: ReplicaLog,
    pub(super) table: Arc<Table>,
    /// See [`Summary::history_from`](super::wire::Summary::history_from).
    pub(super) history_from: Option<u64>,
    /// The version of this node's own run that all members are known to have.
    acknowledged: Version,
    key_ttl: Duration,
    /// The run id that this process had before its engine panicked; `None` if there was no panic.
    former_run: Option<RunId>,
    /// Whether this node has published or received a refund. Without refunds, a level never has to fall.
    knows_refunds: bool,
    unmatched: Unmatched,
    late_scopes: LateScopes,
    real_levels: RealLevels,
    restored: Restored,
    sweep: Sweep,
}

/// What a cell counts: the admitted permits of a scope, or its refunds.
pub(super) struct Subject {
    /// The scope of the bucket that the cell belongs to.
    pub(super) spec: Arc<ScopeSpec>,
    pub(super) is_refund: bool,
}

impl Replica {
    /// Creates a replica with an empty log. `first_sweep` is the time of its first sweep.
    pub(super) fn new(config: &EngineConfig, table: Arc<Table>, first_sweep: Timestamp, now: Timestamp) -> Self {
        let limits = config.limits;
        Self {
            log: ReplicaLog::new(config.run, limits.of_log(), config.key_ttl, table.salt()),
            table,
            history_from: None,
            acknowledged: Version::NONE,
            key_ttl: config.key_ttl,
            former_run: None,
            knows_refunds: false,
            unmatched: Unmatched::new(limits.max_cells, config.pace.sync_interval),
            late_scopes: LateScopes::new(limits),
            real_levels: RealLevels::new(limits.max_cells / 4, config.snapshot_state.clone()),
            restored: Restored::new(config, now),
            sweep: Sweep::new(first_sweep, config.sweep_interval()),
        }
    }

    /// Continues with the buckets of a replica whose engine has panicked.
    pub(super) fn take_over(&mut self, former: Self) {
        self.former_run = Some(former.log.own());
        self.real_levels = former.real_levels;
    }

    pub(super) fn log(&self) -> &ReplicaLog {
        &self.log
    }

    /// Finds the scope with the identifier `id`, if this node has created or learned it.
    pub(super) fn subject(&self, id: ScopeId) -> Option<Subject> {
        Subject::find(&self.table, id)
    }

    /// Adds this node's permits to the log, and passes the deltas for peers to `send`.
    pub(super) fn publish(&mut self, unpublished: &Unpublished, now: Timestamp, mut send: impl FnMut(Delta)) {
        let Unpublished { scope, digest, permits, is_refund, .. } = *unpublished;
        // Scopes are never removed, so this one still exists.
        let Some(spec) = self.table.scopes().get(scope) else { return };
        let admissions = ScopedDigest { scope: spec.id(), digest };
        let key = if is_refund { admissions.of_refunds() } else { admissions };
        self.restored.state.note_change();
        if is_refund {
            self.knows_refunds = true;
            self.restored.note_refund(now);
        }
        self.real_levels.note_published(&self.table, &spec, unpublished, now);
        if unpublished.quota.map_or_else(|| spec.gcra(), |own| Gcra::new(&own.quota)).is_slow() {
            // Repeat the admissions that a peer may lack, so that their refund does not arrive without them.
            if is_refund && self.log.own_version_of(admissions) > Some(self.acknowledged) {
                send(self.log.publish(admissions, 0, now));
            }
            // A count that starts at 0 needs no baseline, which a peer may have dropped.
            let may_restart = !(is_refund && self.restored.keeps_refunds(now));
            if may_restart && self.log.own_version_of(key).is_some_and(|version| version <= self.acknowledged) {
                self.log.restart(key);
            }
        }
        send(self.log.publish(key, permits, now));
    }

    /// Collects the refunds of this node that found their bucket too full. Call this before merging updates.
    fn collect_own_refunds(&mut self, now: Timestamp) {
        for Unpublished { scope, digest, permits, age, .. } in self.table.take_unmatched_refunds(now) {
            let Some(spec) = self.table.scopes().get(scope) else { continue };
            let key = ScopedDigest { scope: spec.id(), digest };
            self.unmatched.add(key, Kind::OwnRefunds, permits, now.saturating_sub(age));
        }
    }

    /// Forgets the refunds of this node that found the key's bucket too full.
    pub(super) fn drop_own_refunds(&mut self, key: ScopedDigest, now: Timestamp) {
        self.collect_own_refunds(now);
        self.unmatched.correct(key, Kind::OwnRefunds, 0);
    }

    /// Completes a refund of this node, now that up to `earlier` permits have arrived that were admitted before it.
    fn repeat_refund(&mut self, meter: &Meter, key: ScopedDigest, earlier: u64, now: Timestamp) {
        let permits = self.unmatched.take(key, Kind::OwnRefunds, earlier, meter.gcra.refill_time(), now);
        if permits != 0 {
            let _state = self.table.refund(meter, key.digest, permits, now);
        }
    }

    /// Changes a bucket. Returns the refunded permits that did not fit into it.
    fn charge(&mut self, meter: &Meter, key: ScopedDigest, charge: Charge, now: Timestamp, stats: &mut Stats) -> u64 {
        if charge.is_empty() {
            return 0;
        }
        stats.merges += 1;
        self.restored.state.note_change();
        self.real_levels.note_charge(&self.table, meter, key, charge, now);
        self.table.charge(meter, key.digest, charge, now)
    }

    /// Returns the level of a bucket for a peer, and the highest fidelity that its record may claim.
    pub(super) fn level(
        &self,
        spec: &ScopeSpec,
        meter: &Meter,
        key: ScopedDigest,
        is_for_newcomer: bool,
        now: Timestamp,
    ) -> (Missing, Fidelity) {
        let (missing, overdrawn) = match self.real_levels.get(meter, key, now) {
            Some(missing) => (missing, 0),
            None => self.table.level(meter, key.digest, now).unwrap_or_else(|| {
                let shared = is_for_newcomer.then(|| self.table.shared_level(meter, key.digest, now));
                (shared.unwrap_or_default(), 0)
            }),
        };
        // The level leaves out this node's unpublished refund, so that much of a credit fits into it.
        let peer_refunds = self.unmatched.of(key, Kind::PeerRefunds);
        let fitting = peer_refunds.min(self.refund_beside_credit(meter, key, now));
        let (missing, _) = missing.adjusted(0, fitting);
        let credit = (peer_refunds - fitting).saturating_add(overdrawn);
        // A level that may be too low must not replace a peer's.
        let is_complete = || {
            !spec.has_cut_levels() && !self.late_scopes.is_incomplete(spec.id()) && !self.table.is_short_of_memory(now)
        };
        let fidelity = if !meter.gcra.is_slow() {
            // The errors of a fast quota refill, so its records save the bytes of the other cells.
            Fidelity::Partial
        } else if credit != 0 {
            Fidelity::WithCredit(credit)
        } else if self.knows_refunds && is_complete() {
            // Without refunds, no peer has to lower a level, so full buckets need not be sent.
            Fidelity::Authoritative
        } else {
            Fidelity::Whole
        };
        (missing, fidelity)
    }

    /// Returns this node's unpublished refund for a key that has a credit, and 0 for other keys.
    fn refund_beside_credit(&self, meter: &Meter, key: ScopedDigest, now: Timestamp) -> u64 {
        let has_credit = self.unmatched.of(key, Kind::PeerRefunds) != 0;
        if has_credit { self.table.unpublished_refund(meter, key.digest, now) } else { 0 }
    }

    /// Does the work that is due about once a second. `horizon` is the time at which this node was last in sync with
    /// all members, including unreachable ones. All of them have this node's updates up to the version `acknowledged`.
    pub(super) fn tick(&mut self, acknowledged: Version, horizon: Timestamp, now: Timestamp) {
        self.acknowledged = acknowledged;
        self.table.tidy(now);
        self.note_forgotten_refunds(now);
        self.log.renew_epoch();
        self.log.set_horizon(horizon);
        self.collect_own_refunds(now);
        self.unmatched.expire(horizon.max(now.saturating_sub(self.key_ttl)));
    }

    /// Records that the process was paused.
    pub(super) fn note_pause(&mut self) {
        // Peers may have dropped the cells of the current epoch meanwhile, and would not recognise new ones in it.
        self.log.renew_epoch();
    }

    /// Records that a run began at the time `started`, and that this node has none of its updates. So each of its cells
    /// is new.
    pub(super) fn note_new_run(&mut self, run: RunId, started: Timestamp) {
        self.log.note_in_sync(run, Version::NONE, started);
    }

    /// Updates the cluster size; see [`Scopes::set_peers`](crate::table::Scopes::set_peers).
    /// Returns whether this node has to fetch all levels again.
    #[must_use]
    pub(super) fn set_peers(&mut self, peers: usize, missed: usize, now: Timestamp) -> bool {
        self.table.scopes().set_peers(peers, missed);
        if missed != 0 {
            self.real_levels.begin(now);
        }
        missed == 0 && self.real_levels.restore(&self.table, now)
    }

    /// Returns whether this node may use only a share of the quotas.
    pub(super) fn is_reduced(&self) -> bool {
        self.real_levels.is_active()
    }
}

impl Subject {
    fn find(table: &Table, id: ScopeId) -> Option<Self> {
        let find = |id, is_refund| table.scopes().find(id).map(|spec| Self { spec, is_refund });
        find(id, false).or_else(|| find(id.of_refunds(), true))
    }
}
