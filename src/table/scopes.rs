//! The scopes of one node: named quotas.

use std::{collections::HashMap, sync::Arc};

use crate::{
    bucket::{Decision, Gcra, Quota, Tat, Timestamp},
    crdt::{Digest, DigestKey, ScopeId},
    names::permanent,
};

use super::{
    Controls, Table, Tally,
    group::Slot,
    hasher::ScopeHasher,
    shared_buckets::SharedBuckets,
    shared_words::SharedWords,
    sync::{
        Mutex, MutexGuard, OnceLock, RwLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

/// A scope's number on this node. It is never sent to peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ScopeIndex(u16);

/// Identifies a bucket's scope, and which of the scope's last four quotas the bucket uses.
///
/// Each bucket stores this id because its TAT can only be interpreted with the quota that produced it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuotaId(u16);

impl QuotaId {
    const INDEX_BITS: u32 = 13;
    const INDEX: u16 = (1 << Self::INDEX_BITS) - 1;
    /// The number of bits that a `QuotaId` takes in a bucket.
    pub(super) const BITS: u32 = Self::INDEX_BITS + Self::GENERATION_BITS;
    const GENERATION_BITS: u32 = 2;
    /// The number of quotas that a scope remembers: the current one, and earlier ones that some buckets still use.
    const GENERATIONS: usize = 1 << Self::GENERATION_BITS;

    const fn first(scope: ScopeIndex) -> Self {
        Self(scope.0)
    }

    /// Returns the identifier of the quota that replaces this one in the same scope.
    fn next(self) -> Self {
        let generation = (self.generation() + 1) % Self::GENERATIONS;
        Self(self.scope().0 | (generation as u16) << Self::INDEX_BITS)
    }

    pub(super) const fn from_raw(raw: u16) -> Self {
        Self(raw)
    }

    pub(super) const fn raw(self) -> u16 {
        self.0
    }

    /// Returns the scope.
    pub const fn scope(self) -> ScopeIndex {
        ScopeIndex(self.0 & Self::INDEX)
    }

    fn generation(self) -> usize {
        usize::from(self.0 >> Self::INDEX_BITS) % Self::GENERATIONS
    }
}

/// A named quota with its own key space.
#[derive(Debug)]
pub struct ScopeSpec {
    index: ScopeIndex,
    id: ScopeId,
    name: &'static str,
    hasher: ScopeHasher,
    /// The current [`Rule`] of this scope, without its `name`.
    rule: SharedWords<{ Rule::WORDS }>,
    /// The refill interval, in ticks, of each recent quota. Indexed by `QuotaId::generation`.
    ///
    /// `Relaxed` is enough: an entry is written before any bucket refers to it, and the bucket's group lock makes the
    /// write visible to readers.
    intervals: [AtomicU64; QuotaId::GENERATIONS],
    /// The quota as the caller specified it. Reads are lock-free, because the middleware reads it on every request.
    /// Writers must hold the write lock on `Scopes::inner`.
    quota: SharedWords<4>,
    controls: Controls,
    tally: Tally,
    /// Buckets for keys that the table has no room for. Created when the first such key is used.
    shared_buckets: OnceLock<SharedBuckets>,
}

/// A snapshot of a scope's settings, precomputed for fast decisions.
#[derive(Clone, Copy, Debug)]
pub struct Rule {
    /// Identifies the scope and its current quota.
    pub quota_id: QuotaId,
    /// The quota, converted to ticks.
    pub gcra: Gcra,
    /// The higher this value, the sooner this node publishes a key's unpublished permits. The value is 0 if the node
    /// has no peers.
    pub push_weight: u64,
    /// The scope's name.
    pub name: &'static str,
}

impl Rule {
    const WORDS: usize = 6;

    #[inline(always)]
    fn from_words(
        [interval, price, tolerance, burst, push_weight, quota_id]: [u64; Self::WORDS],
        name: &'static str,
    ) -> Self {
        let quota_id = QuotaId::from_raw(quota_id as u16);
        Self { quota_id, gcra: Gcra::from_parts(interval, price, tolerance, burst), push_weight, name }
    }

    fn words(&self) -> [u64; Self::WORDS] {
        let [interval, price, tolerance, burst] = self.gcra.parts();
        [interval, price, tolerance, burst, self.push_weight, self.quota_id.raw().into()]
    }

    /// Returns whether this node has peers.
    pub fn has_peers(&self) -> bool {
        self.push_weight != 0
    }

    /// Returns a stricter rule that keeps the given number of permits in reserve.
    #[must_use]
    pub fn keeping(self, permits: u64) -> Self {
        Self { gcra: self.gcra.keeping(permits), ..self }
    }

    /// Returns the decision on an admitted request. `tat` is the bucket's TAT after the request.
    #[inline(always)]
    pub(super) fn allowed(&self, tat: Tat, now: Timestamp) -> Decision {
        self.gcra.allowed(tat, now).by(self.name)
    }

    /// Returns the decision on a refused request for `cost` permits. `tat` is the bucket's TAT.
    #[inline(always)]
    pub(super) fn refused(&self, tat: Tat, now: Timestamp, cost: u64) -> Decision {
        self.gcra.refused(tat, now, cost).by(self.name)
    }

    /// Returns the bucket's state as the decision that a zero-cost request would get.
    pub(super) fn state(&self, tat: Tat, now: Timestamp) -> Decision {
        self.gcra.state(tat, now).by(self.name)
    }
}

impl ScopeSpec {
    /// Returns the scope's number on this node.
    pub fn index(&self) -> ScopeIndex {
        self.index
    }

    /// Returns the id by which peers know the scope.
    pub fn id(&self) -> ScopeId {
        self.id
    }

    /// Returns the scope's name.
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// Returns the scope's quota, which applies to each key separately.
    pub fn quota(&self) -> Quota {
        Quota::from_words(self.quota.read())
    }

    /// Returns the quota that this node applies, in ticks. It is reduced while members are unreachable.
    pub fn gcra(&self) -> Gcra {
        self.rule().gcra
    }

    /// Returns the digest of a key in this scope.
    #[inline]
    pub fn digest(&self, key: &[u8]) -> Digest {
        self.hasher.digest(key)
    }

    /// Returns the scope's controls, such as shadow mode and blocked keys.
    #[inline]
    pub fn controls(&self) -> &Controls {
        &self.controls
    }

    /// Returns the counts of the scope's requests by outcome.
    #[inline]
    pub fn tally(&self) -> &Tally {
        &self.tally
    }

    /// Returns a snapshot of the scope's current settings.
    #[inline(always)]
    pub fn rule(&self) -> Rule {
        Rule::from_words(self.rule.read(), self.name)
    }

    /// Returns the refill interval of the given quota, in ticks.
    pub(super) fn interval_of(&self, quota_id: QuotaId) -> u64 {
        self.intervals[quota_id.generation()].load(Relaxed)
    }

    pub(super) fn shared_buckets(&self) -> &OnceLock<SharedBuckets> {
        &self.shared_buckets
    }
}

/// The scopes of one node. Scopes are never removed, so an index stays valid.
#[derive(Debug)]
pub struct Scopes {
    /// The hash key to use while no secret is set.
    default_key: DigestKey,
    /// Changing a scope's rule requires the write lock.
    inner: RwLock<Inner>,
    /// A thread that changes a quota holds this lock until all buckets are converted to the new quota.
    changing: Mutex<()>,
}

#[derive(Debug)]
struct Inner {
    specs: Vec<Arc<ScopeSpec>>,
    by_id: HashMap<ScopeId, ScopeIndex>,
    peers: usize,
    /// The share of every quota that this node may use, as numerator and denominator.
    share: (u32, u32),
    /// The cluster's secret hash key. If there is none, [`Scopes::default_key`] is used as the hash key.
    secret: Option<DigestKey>,
}

impl Inner {
    fn rule(&self, quota: &Quota, quota_id: QuotaId, name: &'static str) -> Rule {
        let (seen, all) = self.share;
        let gcra = Gcra::new(quota).with_share(seen, all);
        // A key is published immediately once `2 * peers * unpublished > remaining`. Buckets measure permits in time,
        // so scale the factor by the refill interval.
        let push_weight = (self.peers as u64).saturating_mul(2).saturating_mul(gcra.interval());
        Rule { quota_id, gcra, push_weight, name }
    }
}

impl Scopes {
    /// The maximum number of scopes of one node: a bucket has 13 bits for its scope's number.
    pub const MAX: usize = 1 << QuotaId::INDEX_BITS;

    /// Returns an empty set of scopes. While no [secret](Self::set_secret) is set, `default_key` is the hash key.
    pub(super) fn new(default_key: DigestKey) -> Self {
        let inner = Inner { specs: Vec::new(), by_id: HashMap::new(), peers: 0, share: (1, 1), secret: None };
        Self { default_key, inner: RwLock::new(inner), changing: Mutex::new(()) }
    }

    /// Returns the scope called `name`. If there is no such scope, adds it with `quota`. An existing scope keeps its
    /// quota.
    ///
    /// # Panics
    ///
    /// Panics if the scope is new and there are already [`Scopes::MAX`] scopes.
    #[allow(clippy::panic, reason = "documented in the public API: so many scopes are a programming error")]
    pub fn get_or_add(&self, name: &str, quota: Quota) -> Arc<ScopeSpec> {
        let id = ScopeId::of(name);
        let mut inner = self.inner.write();
        if let Some(index) = inner.by_id.get(&id) {
            return Arc::clone(&inner.specs[usize::from(index.0)]);
        }
        let Some(index) = u16::try_from(inner.specs.len()).ok().filter(|index| usize::from(*index) < Self::MAX) else {
            panic!("a limiter has at most {} scopes; use keys instead of more scopes", Self::MAX);
        };
        let name = permanent(name);
        let rule = inner.rule(&quota, QuotaId::first(ScopeIndex(index)), name);
        let spec = Arc::new(ScopeSpec {
            index: ScopeIndex(index),
            id,
            name,
            hasher: ScopeHasher::new(self.default_key.hasher(name), inner.secret.map(|secret| secret.of_scope(name))),
            rule: SharedWords::new(rule.words()),
            intervals: Default::default(),
            quota: SharedWords::new(quota.words()),
            controls: Controls::default(),
            tally: Tally::default(),
            shared_buckets: OnceLock::new(),
        });
        spec.intervals[0].store(rule.gcra.interval(), Relaxed);
        inner.specs.push(Arc::clone(&spec));
        inner.by_id.insert(id, spec.index);
        spec
    }

    /// Returns the scope at `index`.
    pub fn get(&self, index: ScopeIndex) -> Option<Arc<ScopeSpec>> {
        self.inner.read().specs.get(usize::from(index.0)).cloned()
    }

    /// Returns the scope that peers know as `id`, if this node has it.
    pub fn find(&self, id: ScopeId) -> Option<Arc<ScopeSpec>> {
        let inner = self.inner.read();
        let index = inner.by_id.get(&id)?;
        inner.specs.get(usize::from(index.0)).cloned()
    }

    /// Returns all scopes, in the order in which they were added.
    pub fn all(&self) -> Vec<Arc<ScopeSpec>> {
        self.inner.read().specs.clone()
    }

    /// Replaces the quota of a scope. Returns `None` if the scope already has that quota.
    ///
    /// The returned guard blocks other quota changes. Hold it until all buckets are converted to the new quota.
    pub(super) fn set_quota(&self, spec: &ScopeSpec, quota: Quota) -> Option<MutexGuard<'_, ()>> {
        let changing = self.changing.lock();
        let inner = self.inner.write();
        if spec.quota() == quota {
            return None;
        }
        let quota_id = spec.rule().quota_id.next();
        let rule = inner.rule(&quota, quota_id, spec.name);
        spec.intervals[quota_id.generation()].store(rule.gcra.interval(), Relaxed);
        spec.quota.write(quota.words());
        spec.rule.write(rule.words());
        Some(changing)
    }

    /// Replaces or removes the secret that is used to hash the keys of all scopes, including scopes added later.
    ///
    /// This changes the digests of all keys, so every key gets a new bucket. The new bucket is full, unless peers have
    /// already published permits under the new digest.
    pub fn set_secret(&self, secret: Option<DigestKey>) {
        let mut inner = self.inner.write();
        if inner.secret == secret {
            return;
        }
        inner.secret = secret;
        for spec in &inner.specs {
            spec.hasher.set_secret(secret.map(|secret| secret.of_scope(spec.name)));
            spec.controls.restart_top_keys();
        }
    }

    /// Updates the cluster size. `missed` is the number of members that disappeared without a leave message. They may
    /// still be admitting requests, so this node scales all current and future quotas by
    /// `(peers + 1) / (peers + 1 + missed)`.
    pub fn set_peers(&self, peers: usize, missed: usize) {
        let seen = u32::try_from(peers).unwrap_or(u32::MAX).saturating_add(1);
        let mut inner = self.inner.write();
        inner.peers = peers;
        inner.share = (seen, seen.saturating_add(u32::try_from(missed).unwrap_or(u32::MAX)));
        for spec in &inner.specs {
            spec.rule.write(inner.rule(&spec.quota(), spec.rule().quota_id, spec.name).words());
        }
    }
}

impl Table {
    /// Replaces the quota of a scope. Consumed permits carry over, up to the new quota's debt limit. Shared buckets are
    /// not converted; they keep their TATs.
    ///
    /// This scans the whole table, which takes about as long as a sweep. Concurrent decisions do not wait for the scan;
    /// they use either the old or the new quota.
    ///
    /// Takes a clock rather than a timestamp, because the call may block behind another quota change. A stale time
    /// would make the buckets look emptier than they are.
    pub fn set_quota(&self, spec: &ScopeSpec, quota: Quota, clock: impl Fn() -> Timestamp) {
        let Some(_changing) = self.scopes.set_quota(spec, quota) else { return };
        // Convert all buckets now rather than on their next use. A scope remembers only its last four quotas, so an
        // idle bucket could otherwise become impossible to convert.
        let mut home = 0;
        // Groups that are added during the loop come last, so the loop visits them too.
        while home < self.index.len() {
            let chain = self.index.lock_home(home);
            let now = clock();
            for slot in chain.slots().filter(|slot| slot.quota_id().scope() == spec.index()) {
                self.convert_tat(&slot, spec, now);
            }
            home += 1;
        }
    }

    /// Converts the bucket to the scope's current quota, and returns the current rule. Called when a quota change has
    /// made either the bucket or the caller's rule stale.
    #[cold]
    pub(super) fn current_rule(&self, slot: &Slot<'_>, rule: &Rule, now: Timestamp) -> Rule {
        let Some(spec) = self.scopes.get(rule.quota_id.scope()) else {
            debug_assert!(false, "scopes are never removed");
            return *rule;
        };
        self.convert_tat(slot, &spec, now).keeping(rule.gcra.kept())
    }

    /// Recalculates the bucket's TAT if the scope's quota has changed since the TAT was set. Returns the current rule.
    pub(super) fn convert_tat(&self, slot: &Slot<'_>, spec: &ScopeSpec, now: Timestamp) -> Rule {
        let rule = spec.rule();
        let quota_id = slot.quota_id();
        if quota_id != rule.quota_id {
            slot.set_tat(rule.gcra.convert_tat(slot.tat(), now, spec.interval_of(quota_id)));
            slot.set_quota_id(rule.quota_id);
        }
        rule
    }
}
