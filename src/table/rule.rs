//! Rules: the settings with which a bucket is decided, and the numbers by which a bucket refers to them.

use crate::bucket::{Decision, Gcra, Tat, Timestamp};

/// A scope's number on this node. It is never sent to peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ScopeIndex(pub(super) u16);

/// Identifies a bucket's scope, and which of the scope's last four quotas the bucket uses.
///
/// Each bucket stores this id because its TAT can only be interpreted with the quota that produced it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuotaId(u16);

impl QuotaId {
    pub(super) const INDEX_BITS: u32 = 13;
    const INDEX: u16 = (1 << Self::INDEX_BITS) - 1;
    /// The number of bits that a `QuotaId` takes in a bucket.
    pub(super) const BITS: u32 = Self::INDEX_BITS + Self::GENERATION_BITS;
    const GENERATION_BITS: u32 = 2;
    /// The number of quotas that a scope remembers: the current one, and earlier ones that some buckets still use.
    pub(super) const GENERATIONS: usize = 1 << Self::GENERATION_BITS;

    pub(super) const fn first(scope: ScopeIndex) -> Self {
        Self(scope.0)
    }

    /// Returns the identifier of the quota that replaces this one in the same scope.
    pub(super) fn next(self) -> Self {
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

    pub(super) fn generation(self) -> usize {
        usize::from(self.0 >> Self::INDEX_BITS) % Self::GENERATIONS
    }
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
    pub(super) const WORDS: usize = 6;

    #[inline(always)]
    pub(super) fn from_words(
        [interval, price, tolerance, burst, push_weight, quota_id]: [u64; Self::WORDS],
        name: &'static str,
    ) -> Self {
        let quota_id = QuotaId::from_raw(quota_id as u16);
        Self { quota_id, gcra: Gcra::from_parts(interval, price, tolerance, burst), push_weight, name }
    }

    pub(super) fn words(&self) -> [u64; Self::WORDS] {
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
