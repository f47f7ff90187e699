//! What a caller names with its requests: a plan, a start day, and a limit of the key's own.
//!
//! There may be as many limits as keys, but there is room for only a few thousand tiers. A count does not depend on its
//! limit, so similar limits share a tier, a *step*. Decisions use the exact limit. An eviction sees only the step,
//! which is rounded down, so that a spent key is protected.
//!
//! A peer's update can make this node's unpublished permits urgent, which depends on the exact limit too. A key with such
//! permits has just had a request, so a small cache has its limit. Without it, the step makes the permits urgent early.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use crate::{
    bucket::{Gcra, Quota},
    crdt::{Digest, ScopeId},
    table::{KeyQuota, Meter, Plan, ScopeSpec, Table, tiers::Tier},
};

/// All that a caller names with a request. A rule for the key takes precedence over the plan and the limit.
#[derive(Clone, Copy, Debug, Default)]
pub struct Named<'a> {
    /// The plan.
    pub plan: Option<&'a Plan>,
    /// Replaces the plan's or the scope's quota, or only its count if that is for the same kind of window.
    pub limit: Option<&'a OwnLimit>,
    /// Replaces the start day of a monthly quota.
    pub start_day: Option<u8>,
}

impl<'a> From<Option<&'a Plan>> for Named<'a> {
    fn from(plan: Option<&'a Plan>) -> Self {
        Self { plan, ..Self::default() }
    }
}

impl Named<'_> {
    /// Returns a quota of the scope or a plan with the named limit and start day.
    #[inline]
    pub fn applied_to(&self, quota: Quota) -> Quota {
        let quota = match self.limit {
            Some(own) if own.is_quota => own.quota(),
            Some(limit) if limit.fits(&quota) => quota.with_count(limit.count.into()),
            _ => quota,
        };
        self.start_day.and_then(|day| quota.with_start_day(day).ok()).unwrap_or(quota)
    }
}

/// The count that one key may reach in a calendar window, or a whole quota.
#[derive(Clone, Debug)]
pub struct OwnLimit {
    /// The count of a window, or the burst of a token bucket.
    count: u32,
    is_quota: bool,
    /// The last of the quota's [words](Quota::words), which its tier does not keep.
    flags: u64,
    pub(super) step: Arc<Tier>,
}

impl OwnLimit {
    pub(super) fn of_quota(step: Arc<Tier>, quota: Quota) -> Self {
        // A burst is at most `u32::MAX`.
        Self { count: quota.burst_size() as u32, is_quota: true, flags: quota.words()[3], step }
    }

    /// Returns whether this replaces the whole quota, and not only its count.
    #[inline]
    pub fn is_quota(&self) -> bool {
        self.is_quota
    }

    pub(super) fn is_bucket(&self) -> bool {
        !self.step.meter.gcra.is_window()
    }

    /// Returns whether this is a token bucket that does not refuse all.
    #[inline]
    pub(super) fn is_open_bucket(&self) -> bool {
        self.is_quota && self.flags == 0
    }

    pub(in crate::table) fn quota(&self) -> Quota {
        let ([rate, period, ..], burst) = (self.step.quota.quota.words(), self.count.into());
        Quota::from_words([if self.is_bucket() { rate } else { burst }, period, burst, self.flags])
    }

    #[inline]
    pub(in crate::table) fn fits(&self, quota: &Quota) -> bool {
        self.step.quota.quota.window() == quota.window()
    }
}

/// The limits that callers have last named. Each word has 32 bits of a digest, and the limit. It is only a hint, so
/// `Relaxed` is enough.
#[derive(Debug, Default)]
pub(in crate::table) struct RecentLimits(OnceLock<Box<[AtomicU64]>>);

impl RecentLimits {
    const PLACES: u64 = 1 << 14;

    fn note(&self, digest: Digest, limit: u64) {
        let places = self.0.get_or_init(|| (0..Self::PLACES).map(|_| AtomicU64::new(0)).collect());
        let (place, word) = (&places[(digest.word() % Self::PLACES) as usize], digest.word() >> 32 << 32 | limit);
        if place.load(Relaxed) != word {
            place.store(word, Relaxed);
        }
    }

    fn of(&self, digest: Digest) -> Option<u64> {
        let word = self.0.get()?[(digest.word() % Self::PLACES) as usize].load(Relaxed);
        (word >> 32 == digest.word() >> 32).then_some(word & Quota::MAX_BURST)
    }
}

impl KeyQuota {
    /// Returns the step of a calendar quota: its count is cut to three binary digits, and so by less than a fifth. There
    /// are 123 steps for each kind of window.
    pub(super) fn step_of(quota: Quota) -> Self {
        let dropped = quota.count().ilog2().saturating_sub(2);
        Self::new(None, quota.with_count(quota.count() >> dropped << dropped))
    }
}

impl Table {
    /// Returns the limit that stands for the count of a calendar quota, or `None` if there is no room for its step.
    pub fn own_limit(&self, spec: &ScopeSpec, quota: Quota) -> Option<OwnLimit> {
        let step = KeyQuota::step_of(quota);
        // The quotas of peers must not keep this node from enforcing its own limits.
        let step = self.tiers.foreign(spec, step).or_else(|| {
            let _loading = self.loading_rules.lock();
            self.tiers.borrow(spec, step)
        })?;
        Some(OwnLimit { count: quota.count() as u32, is_quota: false, flags: 0, step })
    }

    /// Returns the meter for a request with a limit, which `quota` already has. The meter has no name.
    #[inline]
    pub(in crate::table) fn meter_with_limit(&self, limit: &OwnLimit, quota: &Quota, digest: Digest) -> Meter {
        let meter = self.scopes.in_cluster(limit.step.meter_for(quota));
        if meter.has_peers() && meter.gcra.is_window() {
            self.recent_limits.note(digest, limit.count.into());
        }
        meter
    }

    /// Returns the meter of a count with the key's exact limit, if `meter` is that of its step. `ruled` is the limit that
    /// the rules give to the key.
    pub(in crate::table) fn with_exact_limit(&self, meter: Meter, digest: Digest, ruled: Option<u64>) -> Meter {
        let limit = ruled.or_else(|| self.recent_limits.of(digest)).zip(digest.window().kind());
        let quota = limit.and_then(|(limit, kind)| Quota::calendar(limit, kind).ok());
        let exact = quota.filter(|quota| KeyQuota::step_of(*quota).quota.count() == meter.gcra.burst());
        exact.map_or(meter, |quota| self.scopes.in_cluster(Meter { gcra: Gcra::new(&quota), ..meter }))
    }

    /// Like [`Table::meter_for_request`], for a request with an [`OwnLimit`]. The meter has the largest burst, of which
    /// a decision keeps all that is above the limit; see [`Terms::request_keep`](super::Terms::request_keep).
    pub fn meter_for_own_limit(&self, id: ScopeId, digest: Digest, keep: u64) -> Option<(Arc<ScopeSpec>, Meter)> {
        let widest = Quota::calendar(Quota::MAX_BURST, digest.window().kind()?).ok()?;
        let spec = self.scopes.find(id.of_own_limits())?;
        // Only decisions state the limit. Other operations leave the count in its tier.
        let held = (keep == 0).then(|| self.meter_of_bucket(&spec, digest).1).flatten();
        let step = || KeyQuota::step_of(widest.with_count(Quota::MAX_BURST.saturating_sub(keep).max(1)));
        let tier = self.tiers.foreign(&spec, held.filter(|held| held.quota.window().is_some()).unwrap_or_else(step))?;
        self.calendar.note_use();
        let meter = Meter { name: spec.name(), ..self.scopes.in_cluster(tier.meter_for(&widest)) };
        Some((spec, meter))
    }
}
