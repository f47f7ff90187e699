//! This node's copy of the cluster's counts: the buckets, and the log of recent updates.
//!
//! A bucket reflects every update that the log has or had. This module keeps both in step, and knows nothing of
//! members or sockets.
//!
//! | module | holds |
//! |---|---|
//! | `records` | records from anti-entropy: how a peer's level combines with what this node knows |
//! | `credits` | refunds that arrive before their admissions |
//! | `scopes` | scopes that peers have created before this node |
//! | `real_levels` | the levels of buckets while this node may use only a share of the quota |
//! | `restored` | levels that come from snapshots |
//! | `sweep` | eviction of idle buckets and cells |

mod credits;
mod real_levels;
mod records;
mod restored;
mod scopes;
mod sweep;

use std::{sync::Arc, time::Duration};

use crate::{
    bucket::{Gcra, Missing, Timestamp},
    crdt::{Delta, NewPermits, ReplicaLog, RunId, ScopeId, ScopedDigest, Version},
    table::{Adopt, Charge, KeyQuota, Meter, ScopeSpec, Table, Unpublished},
};

use super::{EngineConfig, Stats, wire::Fidelity};

pub(super) use records::PeerLog;

use credits::Credits;
use real_levels::RealLevels;
use restored::Restored;
use scopes::LateScopes;
use sweep::Sweep;

pub(super) struct Replica {
    pub(super) log: ReplicaLog,
    pub(super) table: Arc<Table>,
    /// See [`Summary::history_from`](super::wire::Summary::history_from).
    pub(super) history_from: Option<u64>,
    /// The version of this node's own run that all members are known to have.
    pub(super) acknowledged: Version,
    key_ttl: Duration,
    /// The run id that this process had before its engine panicked; `None` if there was no panic.
    former_run: Option<RunId>,
    /// Whether this node has published or received a refund. Without refunds, a level never has to fall.
    knows_refunds: bool,
    /// Refunds of peers that this node could not apply yet.
    credits: Credits,
    /// Refunds of this node that it could neither apply nor publish yet.
    own_credits: Credits,
    /// Refunds of peers that this node may have missed, because their cell had no baseline. A later record settles them.
    doubts: Credits,
    /// Missed admissions that the debt limit has cut off. They cancel the refunds that this node has missed with them.
    overflows: Credits,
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

/// The circumstances in which a frame of deltas has arrived.
pub(super) struct Arrival {
    pub(super) sender: RunId,
    pub(super) at: Timestamp,
    /// When the permits of the frame count as admitted.
    pub(super) as_of: Timestamp,
    /// Whether an earlier frame of the sender is missing.
    pub(super) follows_gap: bool,
}

/// What one cell or one level reveals about a key.
#[derive(Clone, Copy, Debug)]
struct Update {
    key: ScopedDigest,
    new: NewPermits,
    missing: Option<Missing>,
    as_of: Timestamp,
    /// Whether the update arrived during a pause. Its real time is then unknown, and `as_of` is too early.
    is_backdated: bool,
}

impl Replica {
    /// How much later than its refund an admission may arrive, for example because only its repetition does.
    const REORDERING: Duration = Duration::from_millis(50);

    /// Creates a replica with an empty log. `first_sweep` is the time of its first sweep.
    pub(super) fn new(config: &EngineConfig, table: Arc<Table>, first_sweep: Timestamp, now: Timestamp) -> Self {
        let limits = config.limits;
        // A frame has the age of its youngest delta, so an admission may seem later by the time between two flushes.
        let tolerance = Self::REORDERING.saturating_add(config.pace.sync_interval);
        Self {
            log: ReplicaLog::new(config.run, limits.of_log(), config.key_ttl, table.salt()),
            table,
            history_from: None,
            acknowledged: Version::NONE,
            key_ttl: config.key_ttl,
            former_run: None,
            knows_refunds: false,
            credits: Credits::new(limits.max_cells / 8, tolerance),
            own_credits: Credits::new(limits.max_cells / 16, tolerance),
            doubts: Credits::new(limits.max_cells / 32, Self::REORDERING),
            overflows: Credits::new(limits.max_cells / 32, tolerance),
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

    /// Merges a delta. Returns the permits that were new, or `None` if the log rejects the delta.
    pub(super) fn merge_delta(
        &mut self,
        delta: &Delta,
        quota: Option<KeyQuota>,
        arrival: &Arrival,
        now: Timestamp,
        stats: &mut Stats,
    ) -> Option<NewPermits> {
        let Arrival { sender, at, as_of, follows_gap } = *arrival;
        // If an earlier delta of this cell was lost, and the log has no baseline, only a level can show its permits.
        let is_in_doubt = follows_gap && delta.from != 0 && !self.log.has_baseline(delta.key(), sender, delta.epoch);
        let new = self.log.apply_delta(sender, delta, at)?;
        let gcra = |subject: Subject| quota.map_or_else(|| subject.spec.gcra(), |own| Gcra::new(&own.quota));
        if is_in_doubt && self.subject(delta.scope).is_some_and(|subject| gcra(subject).is_slow()) {
            self.log.require_exchange(sender, delta.version);
        }
        if is_in_doubt && self.subject(delta.scope).is_some_and(|subject| subject.is_refund) {
            self.doubts.add(delta.key().of_refunds(), delta.from, now);
        }
        self.apply(Update { key: delta.key(), new, missing: None, as_of, is_backdated: at < now }, quota, now, stats);
        Some(new)
    }

    /// Applies an update to its bucket, or parks it if this node does not know the scope. `quota` is that of the
    /// sender's bucket, if it is not the scope's.
    fn apply(&mut self, update: Update, quota: Option<KeyQuota>, now: Timestamp, stats: &mut Stats) {
        let Update { key, new, missing, as_of, is_backdated } = update;
        let Some(Subject { spec, is_refund }) = self.subject(key.scope) else {
            return self.late_scopes.park(update, quota);
        };
        let adopt = if is_refund || new == NewPermits::default() { Adopt::IfFull } else { Adopt::Always };
        let meter = self.table.meter_for_update(&spec, key.digest, quota, adopt, now);
        let refill_time = meter.gcra.refill_time();
        let permits = new.charge(refill_time);
        // Updates of refunds and of admissions change the same bucket.
        let key = if is_refund { key.of_refunds() } else { key };
        let earlier = |credits: &Credits| if credits.may_precede(key, as_of) { permits } else { permits - new.recent };
        if is_refund {
            self.knows_refunds = true;
            self.restored.note_refund(now);
            let cancelled = self.overflows.take(key, earlier(&self.overflows), refill_time, now);
            let charge = Charge { refunded: permits - cancelled, as_of, ..Charge::default() };
            let left_over = self.charge(&meter, key, charge, now, stats);
            self.credits.add(key, left_over, now);
        } else {
            let cancellable = if is_backdated { permits - new.recent } else { earlier(&self.credits) };
            let cancelled = self.credits.take(key, cancellable, refill_time, now);
            // A reduced share has a lower debt limit, but the real level keeps these permits.
            if (new.missed != 0 || self.overflows.of(key) != 0) && meter.gcra.is_slow() && !self.is_reduced() {
                let cut = self.table.beyond_debt_limit(&meter, key.digest, Charge::of(permits - cancelled, as_of), now);
                self.overflows.add(key, cut, now);
            }
            let uncharged = new.uncharged(refill_time);
            self.charge(
                &meter,
                key,
                Charge { missing, uncharged, ..Charge::of(permits - cancelled, as_of) },
                now,
                stats,
            );
            self.repeat_refund(&meter, key, earlier(&self.own_credits), now);
        }
    }

    /// Collects the refunds of this node that found their bucket too full. Call this before merging updates.
    pub(super) fn collect_own_credits(&mut self, now: Timestamp) {
        for Unpublished { scope, digest, permits, age, .. } in self.table.take_unmatched_refunds(now) {
            let Some(spec) = self.table.scopes().get(scope) else { continue };
            self.own_credits.add(ScopedDigest { scope: spec.id(), digest }, permits, now.saturating_sub(age));
        }
    }

    /// Forgets the refunds of this node that found the key's bucket too full.
    pub(super) fn drop_own_credit(&mut self, key: ScopedDigest, now: Timestamp) {
        self.collect_own_credits(now);
        self.own_credits.correct(key, 0);
    }

    /// Completes a refund of this node, now that up to `earlier` permits have arrived that were admitted before it.
    fn repeat_refund(&mut self, meter: &Meter, key: ScopedDigest, earlier: u64, now: Timestamp) {
        let permits = self.own_credits.take(key, earlier, meter.gcra.refill_time(), now);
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
        let fitting = self.credits.of(key).min(self.refund_beside_credit(meter, key, now));
        let (missing, _) = missing.adjusted(0, fitting);
        let credit = (self.credits.of(key) - fitting).saturating_add(overdrawn);
        let fidelity = if !meter.gcra.is_slow() {
            Fidelity::Partial
        } else if credit != 0 {
            Fidelity::WithCredit(credit)
        } else if self.knows_refunds
            && !spec.has_cut_levels()
            && !self.late_scopes.is_incomplete(spec.id())
            && !self.table.is_short_of_memory(now)
        {
            Fidelity::Authoritative
        } else {
            Fidelity::Whole
        };
        (missing, fidelity)
    }

    /// Returns this node's unpublished refund for a key that has a credit, and 0 for other keys.
    fn refund_beside_credit(&self, meter: &Meter, key: ScopedDigest, now: Timestamp) -> u64 {
        if self.credits.of(key) == 0 { 0 } else { self.table.unpublished_refund(meter, key.digest, now) }
    }

    /// Does the work that is due about once a second. `horizon` is the time at which this node was last in sync with
    /// all members, including unreachable ones.
    pub(super) fn tick(&mut self, horizon: Timestamp, now: Timestamp) {
        self.table.tidy(now);
        self.note_forgotten_refunds(now);
        self.log.renew_epoch();
        self.log.set_horizon(horizon);
        self.collect_own_credits(now);
        for credits in [&mut self.credits, &mut self.own_credits, &mut self.doubts, &mut self.overflows] {
            credits.expire(horizon.max(now.saturating_sub(self.key_ttl)));
        }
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
