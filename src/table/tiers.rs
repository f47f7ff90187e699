//! Tiers: quotas that only some keys of a scope have, through a plan or a rule.
//!
//! A key has one bucket, whichever quota applies to it. The bucket records its quota, and refills at that rate. When a
//! request or an update comes with another quota, the bucket *moves* to it, and the same permits stay missing.
//!
//! A move never forgives permits, or switching plans would gain some. A move to a faster quota is always possible,
//! even beyond its debt limit. A bucket that lacks too much for a slower quota keeps its rate until it fits.
//!
//! Updates carry the bucket's quota, because the receiver may have other rules, or none yet. A tier that this node
//! knows only from peers is *foreign*. It holds the level for later, but never decides a local request: the bucket
//! first moves to a quota of this node, and is cut to that debt limit. So a peer cannot prolong a refusal by inventing a quota.

use std::{
    collections::{HashMap, VecDeque},
    sync::{
        Arc,
        atomic::{
            AtomicBool, AtomicU8, AtomicU16, AtomicU32,
            Ordering::{Acquire, Relaxed, Release},
        },
    },
};

use parking_lot::RwLock;

use crate::{
    bucket::{Quota, Tat, Timestamp, Window},
    crdt::{Digest, ScopeId},
};

use super::{Meter, QuotaId, ScopeIndex, ScopeSpec, Table, group::Seat, shared_buckets::SharedBuckets, sync::OnceLock};

/// The quota of a key that does not have its scope's quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct KeyQuota {
    /// The id of the key's plan; `None` for a quota that a rule gives to the key directly.
    pub plan: Option<ScopeId>,
    /// The quota. It has no time zone, because the digest of a count says when its window ends.
    pub quota: Quota,
}

impl KeyQuota {
    /// Returns the form in which tiers and peers know a quota.
    pub fn new(plan: Option<ScopeId>, quota: Quota) -> Self {
        Self { plan, quota: quota.without_zone() }
    }

    /// Returns the id under which a node forwards a request with this quota to the key's owner.
    fn request_id(&self, scope: ScopeId) -> ScopeId {
        let [count, period, burst, _flags] = self.quota.words();
        // No plan has such a name.
        self.plan.unwrap_or_else(|| scope.of_plan(&format!("{count}/{period}/{burst}"))).of_kind(self.quota.window())
    }
}

/// When a bucket takes on the quota that a peer reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Adopt {
    /// The peer has admitted permits under that quota.
    Always,
    /// The report may be older than the bucket's quota, so only a full or absent bucket takes it on.
    IfFull,
}

/// A bucket's move to another quota, before it is made.
#[derive(Clone, Copy, Debug)]
pub(super) struct Move {
    /// The bucket's TAT under the new quota.
    pub(super) tat: Tat,
    /// Whether the bucket leaves a foreign tier, and may be cut.
    pub(super) is_from_foreign: bool,
}

/// A quota within one scope. It never changes: a new quota for a plan is a new tier.
#[derive(Debug)]
pub(super) struct Tier {
    /// The meter for a node without peers. It has no name.
    pub(super) meter: Meter,
    pub(super) quota: KeyQuota,
    /// See [`KeyQuota::request_id`].
    pub(super) request_id: ScopeId,
    /// Changes under the write lock of the registry; to `true` only while nothing refers to the tier. A stale `true`
    /// only cuts a level once more.
    is_foreign: AtomicBool,
    /// For how many seconds nothing has referred to the tier.
    idle_secs: AtomicU8,
    pub(super) shared_buckets: OnceLock<SharedBuckets>,
}

impl Tier {
    pub(super) fn is_foreign(&self) -> bool {
        self.is_foreign.load(Relaxed)
    }
}

/// The tiers of all scopes. A tier is freed once no rule, bucket or thread refers to it.
///
/// In a cluster, an unused tier first stays as a foreign one for [`Tiers::LINGER_SECS`], if there is room. Requests to
/// owners refer to it by its id, and may still be answered, repeated or withdrawn.
#[derive(Debug, Default)]
pub(super) struct Tiers {
    /// One entry for each index, readable without a lock. Allocated with the first tier.
    uses: OnceLock<Box<[Use]>>,
    registry: RwLock<Registry>,
}

#[derive(Debug, Default)]
struct Use {
    /// Written before any bucket refers to the tier. The bucket's lock makes the write visible.
    scope: AtomicU16,
    /// Rises only while a thread holds the tier's `Arc`.
    buckets: AtomicU32,
}

#[derive(Debug, Default)]
struct Registry {
    by_index: Vec<Option<Arc<Tier>>>,
    by_quota: HashMap<(ScopeIndex, KeyQuota), usize>,
    /// For each request id, the index of the tier that was last added or learned, or of any other once that is freed.
    by_request_id: HashMap<ScopeId, usize>,
    /// Reused oldest first, so that a thread with an outdated meter hardly ever finds another tier at its index.
    free: VecDeque<usize>,
    foreign: usize,
    /// Whether the last foreign tier did not fit.
    lacks_room: bool,
}

impl Tiers {
    /// The maximum number of tiers of this node's rules. As many again may be foreign.
    pub(super) const MAX: usize = 1 << (QuotaId::INDEX_BITS - 1);
    /// Longer than the longest timeout of a request and its withdrawal.
    const LINGER_SECS: u8 = 120;

    /// Returns whether there has ever been a tier.
    pub(super) fn are_used(&self) -> bool {
        self.uses.get().is_some()
    }

    fn use_of(&self, quota_id: QuotaId) -> Option<&Use> {
        quota_id.is_tier().then(|| self.uses.get()?.get(usize::from(quota_id.index())))?
    }

    #[inline]
    pub(super) fn scope_of(&self, quota_id: QuotaId) -> ScopeIndex {
        ScopeIndex(self.use_of(quota_id).map_or(quota_id.index(), |of| of.scope.load(Relaxed)))
    }

    /// Returns the tier with this id, or `None` if the id is that of a scope's quota.
    #[inline]
    pub(super) fn get(&self, quota_id: QuotaId) -> Option<Arc<Tier>> {
        quota_id.is_tier().then(|| self.registry.read().by_index.get(usize::from(quota_id.index()))?.clone())?
    }

    /// Returns the kind of window in which the buckets with this id count.
    pub(super) fn window_of(&self, quota_id: QuotaId) -> Option<Window> {
        self.get(quota_id)?.quota.quota.window()
    }

    pub(super) fn add_bucket(&self, quota_id: QuotaId) {
        self.use_of(quota_id).map(|of| of.buckets.fetch_add(1, Relaxed));
    }

    pub(super) fn remove_bucket(&self, quota_id: QuotaId) {
        // Release pairs with the Acquire in `collect`: the thread has finished reading the tier's scope.
        self.use_of(quota_id).map(|of| of.buckets.fetch_sub(1, Release));
    }

    /// Returns how many more tiers this node's rules may have.
    pub(super) fn room(&self) -> usize {
        let registry = self.registry.read();
        Self::MAX.saturating_sub(registry.by_quota.len() - registry.foreign)
    }

    pub(super) fn lacks_room(&self) -> bool {
        self.registry.read().lacks_room
    }

    pub(super) fn of_request(&self, id: ScopeId) -> Option<Arc<Tier>> {
        let registry = self.registry.read();
        registry.by_index[*registry.by_request_id.get(&id)?].clone().inspect(|tier| tier.idle_secs.store(0, Relaxed))
    }

    /// Makes a tier the one that its request id stands for. All quotas that a plan has had share one id.
    pub(super) fn prefer(&self, tier: &Arc<Tier>) {
        if !self.of_request(tier.request_id).is_some_and(|current| Arc::ptr_eq(&current, tier)) {
            self.registry.write().by_request_id.insert(tier.request_id, tier.meter.quota_id.index().into());
        }
    }

    /// Returns an existing tier.
    pub(super) fn find(&self, scope: ScopeIndex, quota: KeyQuota) -> Option<Arc<Tier>> {
        let registry = self.registry.read();
        registry.by_index[*registry.by_quota.get(&(scope, quota))?].clone()
    }

    /// Returns a tier for this node's rules. The caller has checked that there is [room](Self::room).
    pub(super) fn own(&self, spec: &ScopeSpec, quota: KeyQuota) -> Arc<Tier> {
        let mut registry = self.registry.write();
        let tier = self.find_or_add(&mut registry, spec, quota);
        if tier.is_foreign.swap(false, Relaxed) {
            registry.foreign -= 1;
        }
        tier
    }

    /// Returns a tier for a quota that a peer has reported, or for the calendar window of a scope. Returns `None` if there is no room for it.
    pub(super) fn foreign(&self, spec: &ScopeSpec, quota: KeyQuota) -> Option<Arc<Tier>> {
        if let Some(tier) = self.find(spec.index(), quota) {
            return Some(tier);
        }
        let mut registry = self.registry.write();
        let lacks_room = registry.foreign >= Self::MAX;
        if !std::mem::replace(&mut registry.lacks_room, lacks_room) && lacks_room {
            tracing::warn!(
                most = Self::MAX,
                "too many calendar scopes and quotas that only peers have; counting further ones in token buckets"
            );
        }
        (!lacks_room).then(|| self.find_or_add(&mut registry, spec, quota))
    }

    /// Returns a tier. A new one is foreign.
    fn find_or_add(&self, registry: &mut Registry, spec: &ScopeSpec, quota: KeyQuota) -> Arc<Tier> {
        let scope = spec.index();
        if let Some(tier) = registry.by_quota.get(&(scope, quota)).and_then(|index| registry.by_index[*index].clone()) {
            return tier;
        }
        let index = registry.free.pop_front().unwrap_or_else(|| {
            registry.by_index.push(None);
            registry.by_index.len() - 1
        });
        let uses = self.uses.get_or_init(|| (0..2 * Self::MAX).map(|_| Use::default()).collect());
        uses[index].scope.store(scope.0, Relaxed);
        let meter = Meter::local(scope, QuotaId::of_tier(index), &quota.quota, "");
        let request_id = quota.request_id(spec.id());
        let tier = Arc::new(Tier {
            meter,
            quota,
            request_id,
            is_foreign: AtomicBool::new(true),
            idle_secs: AtomicU8::new(0),
            shared_buckets: OnceLock::new(),
        });
        registry.by_index[index] = Some(Arc::clone(&tier));
        registry.by_quota.insert((scope, quota), index);
        registry.foreign += 1;
        registry.by_request_id.insert(request_id, index);
        tier
    }

    /// Frees the tiers that are no longer in use. If they may linger, `elapsed_secs` is added to their idle time.
    fn collect(&self, may_linger: bool, elapsed_secs: u8) {
        let Some(uses) = self.uses.get() else { return };
        let registry = &mut *self.registry.write();
        let were_free = registry.free.len();
        for (index, (place, of)) in registry.by_index.iter_mut().zip(uses).enumerate() {
            let Some(tier) = place else { continue };
            // `get_mut` synchronizes with the drop of the last other `Arc`, so the count includes that thread's bucket.
            if Arc::get_mut(tier).is_none() || of.buckets.load(Acquire) != 0 {
                tier.idle_secs.store(0, Relaxed);
                continue;
            }
            registry.foreign -= usize::from(tier.is_foreign.swap(true, Relaxed));
            let is_recent = tier.idle_secs.fetch_add(elapsed_secs, Relaxed) < Self::LINGER_SECS;
            if may_linger && is_recent && registry.foreign < Self::MAX / 2 {
                registry.foreign += 1;
            } else {
                registry.by_quota.remove(&(tier.meter.scope, tier.quota));
                registry.by_request_id.remove(&tier.request_id);
                registry.free.push_back(index);
                *place = None;
            }
        }
        if registry.free.len() != were_free {
            registry.lacks_room &= registry.foreign >= Self::MAX;
            for (index, tier) in registry.by_index.iter().enumerate() {
                let Some(tier) = tier else { continue };
                registry.by_request_id.entry(tier.request_id).or_insert(index);
            }
        }
    }
}

impl Table {
    pub(super) fn meter_of(&self, tier: &Tier) -> Meter {
        self.scopes.in_cluster(tier.meter)
    }

    /// Returns the current form of a meter that may be outdated, and its tier.
    pub(super) fn current_meter(&self, spec: &ScopeSpec, meter: &Meter) -> (Meter, Option<Arc<Tier>>) {
        let tier = self.tiers.get(meter.quota_id).filter(|tier| tier.meter.scope == meter.scope);
        let current = tier.as_ref().map_or_else(|| spec.meter(), |tier| self.meter_of(tier));
        (Meter { name: meter.name, ..current.keeping(meter.gcra.kept()) }, tier)
    }

    /// Returns the meter with which a bucket refills, and its tier.
    pub(super) fn held_meter(&self, seat: &Seat<'_>, spec: &ScopeSpec, now: Timestamp) -> (Meter, Option<Arc<Tier>>) {
        let tier = self.tiers.get(seat.quota_id());
        (tier.as_ref().map_or_else(|| self.convert_tat(seat, spec, now), |tier| self.meter_of(tier)), tier)
    }

    /// Returns the meter with which to decide a request that comes with `wanted`, and the move that the bucket has to
    /// make first.
    pub(super) fn view(
        &self,
        seat: &Seat<'_>,
        spec: &ScopeSpec,
        wanted: Meter,
        now: Timestamp,
    ) -> (Meter, Option<Move>) {
        let (held, tier) = self.held_meter(seat, spec, now);
        if held.quota_id == wanted.quota_id || (tier.is_none() && !wanted.quota_id.is_tier()) {
            return (Meter { name: wanted.name, ..held.keeping(wanted.gcra.kept()) }, None);
        }
        if tier.is_some_and(|tier| tier.is_foreign()) && !(held.gcra.is_window() && wanted.gcra.is_window()) {
            let tat = wanted.gcra.convert_from(seat.tat(), now, &held.gcra);
            return (wanted, Some(Move { tat, is_from_foreign: true }));
        }
        let burst = wanted.gcra.most_missing() / 2;
        match wanted.gcra.carry_over(seat.tat(), now, &held.gcra, burst - 1) {
            Some(tat) => (wanted, Some(Move { tat, is_from_foreign: false })),
            None => (Meter { gcra: wanted.gcra.at_rate_of(&held.gcra), name: wanted.name, ..held }, None),
        }
    }

    /// Moves a bucket to the quota of `wanted` if it fits into the debt limit. Returns the bucket's meter afterwards. The
    /// caller holds the tier of `wanted`.
    pub(super) fn try_move(&self, seat: &Seat<'_>, spec: &ScopeSpec, wanted: Meter, now: Timestamp) -> Meter {
        let (held, tier) = self.held_meter(seat, spec, now);
        if held.quota_id == wanted.quota_id || (tier.is_none() && !wanted.quota_id.is_tier()) {
            return held;
        }
        if tier.is_some_and(|tier| tier.is_foreign()) {
            self.leave_foreign_tier(seat, &wanted, wanted.gcra.convert_from(seat.tat(), now, &held.gcra), now);
        } else if let Some(tat) = wanted.gcra.carry_over(seat.tat(), now, &held.gcra, wanted.gcra.most_missing()) {
            self.move_bucket(seat, wanted.quota_id, tat);
        } else {
            return held;
        }
        wanted
    }

    /// Moves a bucket out of a foreign tier. `tat` is its level under `wanted`, cut to that debt limit.
    pub(super) fn leave_foreign_tier(&self, seat: &Seat<'_>, wanted: &Meter, tat: Tat, now: Timestamp) {
        // This node's rules may lag. Once they change, it fetches the permits that it has cut off or refilled too fast.
        let is_cut = tat == wanted.gcra.latest(now) || (!wanted.quota_id.is_tier() && !tat.is_full_since(now));
        if is_cut && let Some(spec) = self.scopes.get(wanted.scope) {
            spec.note_cut();
        }
        self.move_bucket(seat, wanted.quota_id, tat);
    }

    pub(super) fn move_bucket(&self, seat: &Seat<'_>, to: QuotaId, tat: Tat) {
        self.tiers.add_bucket(to);
        self.tiers.remove_bucket(seat.quota_id());
        seat.set_quota_id(to);
        seat.set_tat(tat);
    }

    /// Returns the meter with which a key's bucket refills, and its quota if that is not the scope's. For a key without a
    /// bucket, these are the ones that the rules give it.
    pub fn meter_of_bucket(&self, spec: &ScopeSpec, digest: Digest) -> (Meter, Option<KeyQuota>) {
        if !self.tiers.are_used() {
            return (spec.meter(), None);
        }
        let chain = self.index.lock(self.place(digest));
        let ruled = |window| spec.controls().tier_for(digest, None, window);
        let tier = match self.find(&chain, spec.index(), digest) {
            Some(seat) => self.tiers.get(seat.quota_id()),
            None => ruled(None).or_else(|| ruled(digest.window().kind())),
        };
        tier.map_or_else(|| (spec.meter(), None), |tier| (self.meter_of(&tier), Some(tier.quota)))
    }

    /// Returns the meter with which to apply a peer's update, and moves the key's bucket to it. `reported` is the quota
    /// of the peer's bucket, or `None` if it has the scope's.
    pub fn meter_for_update(
        &self,
        spec: &ScopeSpec,
        digest: Digest,
        reported: Option<KeyQuota>,
        adopt: Adopt,
        now: Timestamp,
    ) -> Meter {
        let names_no_window = reported.is_none_or(|reported| reported.quota.window().is_none());
        let (reported, adopt) = match names_no_window.then(|| self.assumed_quota(digest, now)).flatten() {
            Some(assumed) => (Some(assumed), Adopt::IfFull),
            None => (reported, adopt),
        };
        if reported.is_none() && !self.tiers.are_used() {
            return spec.meter();
        }
        let window = reported.and_then(|reported| reported.quota.window());
        if window.is_some() {
            self.calendar.note_use();
        }
        let own = spec.controls().tier_for(digest, reported.and_then(|reported| reported.plan), window);
        // This node's rules apply, unless they could not hold all that the peer admits.
        let holds = |own: &Arc<Tier>, reported: KeyQuota| own.quota.quota.burst_size() >= reported.quota.burst_size();
        let tier = match reported {
            Some(reported) if !own.as_ref().is_some_and(|own| holds(own, reported)) => {
                self.tiers.foreign(spec, reported).or(own)
            }
            _ => own,
        };
        let wanted = tier.as_ref().map_or_else(|| spec.meter(), |tier| self.meter_of(tier));
        let chain = self.index.lock(self.place(digest));
        match self.find(&chain, spec.index(), digest) {
            Some(seat) if adopt == Adopt::Always || seat.tat().is_full_since(now) => {
                self.try_move(&seat, spec, wanted, now)
            }
            Some(seat) => self.held_meter(&seat, spec, now).0,
            None => wanted,
        }
    }

    /// Makes room for further tiers.
    pub(super) fn collect_tiers(&self) {
        self.tiers.collect(self.publishes(), 0);
    }

    /// Frees the tiers that are no longer in use, and forgets the bans that have ended. Call it once a second.
    pub fn tidy(&self, now: Timestamp) {
        self.calendar.observe(now);
        self.tiers.collect(self.publishes(), 1);
        self.bans.expire(now);
    }
}
