//! Which bucket a new key evicts from a full table.
//!
//! Candidates are ranked by classes, not by weights. With weights, enough valuable keys would outweigh the attempts of a
//! guesser, who could then reset them by a flood.

use std::sync::{Arc, atomic::AtomicU32};

use smallvec::SmallVec;

use crate::{
    bucket::{CountKind, Gcra, Timestamp, Window},
    crdt::Digest,
};

use super::{
    QuotaId, ScopeIndex, ScopeSpec, Scopes, Table, group::Seat, index::Chain,
    primitives::sync::atomic::Ordering::Relaxed,
};

/// A bucket is *little used* up to this part of its quota, in millionths.
const LITTLE_USED: u32 = 250_000;

/// The number of buckets of each scope: with the scope's own quota, and in its tiers. The numbers guide eviction, and let
/// new rules skip a scan, which would miss a concurrent new bucket too. So `Relaxed` is enough.
#[derive(Debug)]
pub(super) struct ScopeSizes(Box<[[AtomicU32; 2]]>);

impl Default for ScopeSizes {
    fn default() -> Self {
        let scopes = if cfg!(peerlimit_models) { 1 } else { Scopes::MAX };
        Self((0..scopes).map(|_| Default::default()).collect())
    }
}

impl ScopeSizes {
    pub(super) fn of(&self, scope: ScopeIndex) -> u64 {
        let [own, in_tiers] = &self.0[usize::from(scope.0)];
        u64::from(own.load(Relaxed)) + u64::from(in_tiers.load(Relaxed))
    }

    pub(super) fn has_tiers(&self, scope: ScopeIndex) -> bool {
        let [_, in_tiers] = &self.0[usize::from(scope.0)];
        in_tiers.load(Relaxed) != 0
    }

    /// Returns the counter that includes the buckets with this id.
    pub(super) fn count(&self, scope: ScopeIndex, quota_id: QuotaId) -> &AtomicU32 {
        &self.0[usize::from(scope.0)][usize::from(quota_id.is_tier())]
    }
}

/// What the eviction of a bucket would lose, least first. Sizes of scopes are compared with the scope of the new key.
///
/// Each field is the used part of the bucket, in millionths.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Loss {
    /// The bucket is full, or its window has ended, so nothing is lost.
    Nothing,
    /// The new key's scope is enforced. The bucket's scope is not, and holds at least a sixteenth of the table.
    InShadowScope(u32),
    /// The bucket belongs to a larger scope.
    InLargerScope(u32),
    /// The bucket is spent, and belongs to a scope that is more than twice as large, or to such a shadow scope. It
    /// moves to the shared buckets of that scope, because forgetting it would reset the key's limit.
    Precision,
    InOwnScope(u32),
    /// The bucket belongs to a scope that is smaller by at most a ninth.
    InSimilarScope(u32),
    /// The bucket belongs to a scope that is smaller still. It goes only in the place of a long count.
    InSmallerScope(u32),
}

impl Loss {
    /// Returns a number that orders the losses. One comparison of numbers is much faster than a derived one.
    #[inline]
    fn rank(self) -> u64 {
        let (class, used) = match self {
            Self::Nothing => (0, 0),
            Self::InShadowScope(used) => (1, used),
            Self::InLargerScope(used) => (2, used),
            Self::Precision => (3, 0),
            Self::InOwnScope(used) => (4, used),
            Self::InSimilarScope(used) => (5, used),
            Self::InSmallerScope(used) => (6, used),
        };
        class << 32 | u64::from(used)
    }
}

/// A bucket that may be evicted.
#[derive(Clone, Copy)]
pub(super) struct Victim {
    pub(super) loss: Loss,
    /// Whether the count would be forgotten, although it is long or more than half of its quota.
    pub(super) is_precious: bool,
    /// Whether the count is short and little used, and its scope holds at least a sixteenth of the table.
    is_slight: bool,
    /// Whether the bucket is little used, and has the quota of the new key.
    is_like_new_key: bool,
    class: Class,
    pub(super) quota_id: QuotaId,
    pub(super) digest: Digest,
}

/// What the buckets with one quota have in common.
#[derive(Clone, Copy, Default)]
struct Class {
    scope: ScopeIndex,
    /// The number of buckets in `scope`.
    scope_size: u64,
    /// The number of buckets with this quota.
    size: u64,
    /// Whether a count would last for more than a day.
    is_long: bool,
    /// Whether the buckets are evicted before those of enforced scopes.
    gives_way: bool,
}

/// The search for the bucket to evict.
pub(super) struct Search<'t> {
    table: &'t Table,
    now: Timestamp,
    /// The scope of the new key.
    scope: ScopeIndex,
    scope_size: u64,
    /// The quota of the new key.
    quota_id: QuotaId,
    is_shadow: bool,
    /// The scope and the quota of the last candidate. Most candidates have the same ones.
    last_spec: Option<Arc<ScopeSpec>>,
    last_quota: Option<(QuotaId, Gcra, Class)>,
    /// The size of the largest scope among the candidates, including those that are unpublished or spent.
    largest_scope: u64,
    /// The largest class among these candidates.
    largest_class: Class,
    /// Whether a candidate has a long count.
    has_long: bool,
    summed: Option<SummedWindows>,
}

/// The sliding windows of one scope that a search has added up. Each takes a dozen look-ups.
#[derive(Clone, Copy)]
struct SummedWindows {
    scope: ScopeIndex,
    count: u32,
    /// The smallest used part, in millionths.
    least_used: u32,
}

impl SummedWindows {
    /// After this many windows, the search is content with one that is [little used](LITTLE_USED).
    const ENOUGH: u32 = 3;

    /// Returns whether the search can skip a window, one of whose segments has this used part.
    fn can_skip(&self, used: u32) -> bool {
        self.least_used <= used || (self.count >= Self::ENOUGH && self.least_used <= LITTLE_USED)
    }
}

impl<'t> Search<'t> {
    /// Begins a search for a new key with this quota.
    pub(super) fn new(table: &'t Table, quota_id: QuotaId, now: Timestamp) -> Self {
        let scope = table.tiers.scope_of(quota_id);
        let last_spec = table.scopes.get(scope);
        let is_shadow = last_spec.as_ref().is_some_and(|spec| spec.controls().is_shadow());
        Self {
            table,
            now,
            scope,
            scope_size: table.sizes.of(scope),
            quota_id,
            is_shadow,
            last_spec,
            last_quota: None,
            largest_scope: 0,
            largest_class: Class::default(),
            has_long: false,
            summed: None,
        }
    }

    /// Replaces `best` if `chain` has a better candidate. Returns whether it has.
    pub(super) fn improve(&mut self, best: &mut Option<Victim>, chain: &Chain<'_>) -> bool {
        // The rank of a candidate depends on the other candidates.
        let mut victims = SmallVec::<Victim, 8>::new();
        for seat in chain.seats() {
            if let Some(victim) = self.assess(&seat) {
                victims.push(victim);
            }
        }
        let mut lowest = best.as_ref().map_or(u64::MAX, |best| self.rank(best));
        let mut better = None;
        for victim in &victims {
            let rank = self.rank(victim);
            if rank < lowest {
                (lowest, better) = (rank, Some(victim));
            }
        }
        better.inspect(|better| *best = Some(**better)).is_some()
    }

    /// Returns the order in which candidates are evicted.
    #[inline]
    fn rank(&self, victim: &Victim) -> u64 {
        let loss = victim.loss.rank();
        let goes_first = loss < Loss::InLargerScope(0).rank() || self.spares_long_count(victim);
        u64::from(self.protects(victim)) << 62 | u64::from(!goes_first) << 61 | loss
    }

    fn spares_long_count(&self, victim: &Victim) -> bool {
        self.has_long && victim.is_slight
    }

    /// Returns whether a used bucket stays, because a scope of more than twice the size takes the room, or such a plan
    /// of the bucket's own scope. It does not matter which scope the new key belongs to.
    #[inline]
    pub(super) fn protects(&self, victim: &Victim) -> bool {
        let Victim { loss, class, .. } = victim;
        let is_in_small_scope = self.largest_scope > 2 * class.scope_size || matches!(loss, Loss::InSmallerScope(_));
        let is_in_small_plan = self.largest_class.scope == class.scope && self.largest_class.size > 2 * class.size;
        // The small plan may be the flooded one, so it gives up its little used buckets to its own new keys.
        let is_outnumbered =
            (is_in_small_scope && !self.spares_long_count(victim)) || (is_in_small_plan && !victim.is_like_new_key);
        *loss != Loss::Nothing && is_outnumbered && !class.gives_way
    }

    /// Returns what the eviction of a bucket would cost, or `None` if the bucket must stay.
    #[inline(always)]
    fn assess(&mut self, seat: &Seat<'_>) -> Option<Victim> {
        let (table, quota_id, digest, tat) = (self.table, seat.quota_id(), seat.digest(), seat.tat());
        let victim = |loss, class| Victim {
            loss,
            is_precious: false,
            is_slight: false,
            is_like_new_key: false,
            class,
            quota_id,
            digest,
        };
        let is_published = seat.is_published(table.is_attached());
        let segment = match seat.kind() {
            CountKind::Bucket | CountKind::Window(_) => None,
            CountKind::Segment(segment) => Some(segment),
        };
        // An ended segment may still count by a former clock.
        let is_full = table.full_again(tat, digest).is_full_since(self.now)
            && segment.is_none_or(|segment| !table.calendar.still_counts(segment, self.now));
        // The calendar is asked first, because it has to record that counts of a past window may be gone.
        if is_published && (table.has_expired(seat, self.now) || is_full) {
            return Some(victim(Loss::Nothing, Class::default()));
        }
        let (gcra, class) = match self.last_quota {
            Some((last, gcra, class)) if last == quota_id => (gcra, class),
            _ => self.meet_quota(quota_id)?,
        };
        if !is_published {
            return None;
        }
        let Class { scope, scope_size: size, is_long, gives_way, .. } = class;
        let millionths = |gcra: &Gcra, tat| gcra.used_part(tat, self.now, 1_000) as u32;
        // A segment matters as much as its whole window.
        let summed = self.summed.filter(|summed| summed.scope == scope);
        let (tat, gcra) = match segment {
            Some(_) if summed.is_some_and(|summed| summed.can_skip(millionths(&gcra, tat))) => {
                return None;
            }
            Some(segment) => table.try_sum(seat, segment, gcra, self.now)?,
            None => (tat, gcra),
        };
        if gcra.admit(tat, self.now, 1).is_none() {
            let may_share = gives_way || (scope != self.scope && size > 2 * self.scope_size);
            self.has_long |= may_share && is_long;
            return may_share.then(|| victim(Loss::Precision, class));
        }
        let used = millionths(&gcra, tat);
        if segment.is_some() {
            let before = summed.unwrap_or(SummedWindows { scope, count: 0, least_used: used });
            self.summed =
                Some(SummedWindows { scope, count: before.count + 1, least_used: before.least_used.min(used) });
        }
        let is_slight = used <= LITTLE_USED && !is_long && self.is_large(size);
        let loss = match size {
            _ if gives_way => Loss::InShadowScope(used),
            _ if scope == self.scope => Loss::InOwnScope(used),
            size if size > self.scope_size => Loss::InLargerScope(used),
            size if size + size / 8 >= self.scope_size => Loss::InSimilarScope(used),
            _ if is_slight => Loss::InSmallerScope(used),
            _ => return None,
        };
        self.has_long |= is_long;
        let is_like_new_key = used <= LITTLE_USED && quota_id == self.quota_id;
        let is_precious = !gives_way && (is_long || used > 2 * LITTLE_USED);
        Some(Victim { is_precious, is_slight, is_like_new_key, ..victim(loss, class) })
    }

    fn is_large(&self, scope_size: u64) -> bool {
        scope_size >= self.table.max_keys / 16
    }

    /// Looks up the quota of a used bucket. Returns `None` if all buckets with that quota must stay.
    #[inline(never)]
    fn meet_quota(&mut self, quota_id: QuotaId) -> Option<(Gcra, Class)> {
        const DAY_SECS: u64 = 24 * 60 * 60;
        let (table, scope) = (self.table, self.table.tiers.scope_of(quota_id));
        if self.last_spec.as_ref().is_none_or(|spec| spec.index() != scope) {
            self.last_spec = table.scopes.get(scope);
        }
        let spec = self.last_spec.as_ref()?;
        let is_shadow = spec.controls().is_shadow();
        // A quota on trial must not weaken a quota that is enforced.
        if self.is_shadow && !is_shadow {
            return None;
        }
        let tier = table.tiers.get(quota_id);
        let gcra = tier.as_ref().map_or_else(|| spec.gcra(), |tier| table.quotas().meter_of(tier).gcra);
        let is_long = match tier.and_then(|tier| tier.quota.quota.carrier()) {
            Some(window) => window > Window::Day,
            None => gcra.refill_time().as_secs() > DAY_SECS,
        };
        let scope_size = table.sizes.of(scope);
        let size = table.tiers.size_of(quota_id).unwrap_or(table.sizes.count(scope, quota_id).load(Relaxed).into());
        let gives_way = is_shadow && !self.is_shadow && self.is_large(scope_size);
        let class = Class { scope, scope_size, size, is_long, gives_way };
        self.largest_scope = self.largest_scope.max(scope_size);
        if size > self.largest_class.size {
            self.largest_class = class;
        }
        self.last_quota = Some((quota_id, gcra, class));
        Some((gcra, class))
    }
}
