//! Quotas that callers name with their requests.
//!
//! Each token bucket gets a tier on demand, like a quota that a peer reports. So every node holds the quotas of the whole
//! cluster in one pool, and rejects a new one while its peers still have room. A calendar quota needs only a
//! [step](super::steps).

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use crate::{
    bucket::{Anchor, Quota, Timestamp, Window},
    crdt::Digest,
    table::{KeyQuota, Meter, ScopeSpec, Table, controls::Mistake, tiers::Tier},
};

/// A quota, or a part of one, that a caller names.
#[derive(Clone, Debug)]
pub struct CallerQuota {
    /// For a calendar window, this is its step.
    pub(super) tier: Arc<Tier>,
    pub(super) kind: Kind,
}

/// What a caller has named. Handles are created for each request, so this has only what the tier lacks.
#[derive(Clone, Copy, Debug)]
pub(super) enum Kind {
    /// A token bucket that admits requests.
    Bucket,
    /// A token bucket that refuses all. Peers cannot tell that from its tier, so its requests keep the whole burst.
    RefusingBucket,
    /// A calendar quota.
    Window { count: u32, anchor: Anchor },
    /// Only the count, for a quota of the scope or a plan with the same kind of window.
    Limit { count: u32 },
}

impl CallerQuota {
    /// Returns whether this replaces only the count of another quota.
    #[inline]
    pub fn is_limit(&self) -> bool {
        matches!(self.kind, Kind::Limit { .. })
    }

    /// Returns what replaces a quota of the scope or a plan, or `None` if that quota stays.
    #[inline(always)]
    pub(super) fn replace(&self, quota: Quota) -> Option<Quota> {
        let of_tier = &self.tier.quota.quota;
        match self.kind {
            Kind::Bucket => Some(*of_tier),
            Kind::RefusingBucket => Some(of_tier.refuse_all()),
            Kind::Window { count, anchor } => Some(of_tier.with_count(count.into()).with_anchor(anchor)),
            Kind::Limit { count } => (of_tier.window() == quota.window()).then(|| quota.with_count(count.into())),
        }
    }
}

/// What a table keeps about the quotas of callers. All of it is only a hint, so `Relaxed` is enough.
#[derive(Debug, Default)]
pub(in crate::table) struct CallerQuotas {
    /// One [`History`] in each word.
    histories: OnceLock<Box<[AtomicU64]>>,
    /// The raw [`Timestamp`] from which a full pool may be searched for room again.
    next_search: AtomicU64,
}

/// The last two quotas that this node's callers have named for a key. Those of peers do not count, because their
/// caches differ for a while after each change.
#[derive(Clone, Copy)]
struct History {
    key: u16,
    last: u16,
    former: u16,
    /// The wrapping minute of the last change.
    minute: u8,
    /// How many changes in a row have returned to the former quota, each within two minutes.
    returns: u8,
}

impl History {
    const PLACES: u64 = 1 << 14;
    const REPORTED_RETURNS: u8 = 16;

    #[inline]
    fn from_word(word: u64) -> Self {
        let [key, last, former, rest] = [0, 16, 32, 48].map(|shift| (word >> shift) as u16);
        Self { key, last, former, minute: rest as u8, returns: (rest >> 8) as u8 }
    }

    fn word(self) -> u64 {
        let parts = [u16::from_le_bytes([self.minute, self.returns]), self.former, self.last, self.key];
        parts.into_iter().fold(0, |word, part| word << 16 | u64::from(part))
    }
}

impl Table {
    /// Returns the form in which requests name a quota, or `None` if there is no room for it.
    pub fn caller_quota(&self, spec: &ScopeSpec, quota: Quota, clock: impl Fn() -> Timestamp) -> Option<CallerQuota> {
        spec.controls().note_caller_quotas();
        let refuses_all = quota.refuses_all();
        if quota.window().is_some() {
            self.calendar.note_use();
            if omits_anchor(&spec.quota(), &quota) && spec.controls().is_first(Mistake::OmittedAnchor) {
                warn_of_omitted_anchor(spec, "with_quota", &quota);
            }
            let kind = Kind::Window { count: quota.count() as u32, anchor: quota.anchor() };
            return Some(CallerQuota { tier: self.step(spec, quota)?, kind });
        }
        let [count, period, burst, _flags] = quota.words();
        let tier = || self.tiers.for_caller(spec, KeyQuota::new(None, Quota::from_words([count, period, burst, 0])));
        let tier = tier().or_else(|| self.search_for_room(clock).then(tier)?)?;
        Some(CallerQuota { tier, kind: if refuses_all { Kind::RefusingBucket } else { Kind::Bucket } })
    }

    /// Returns the form in which requests name only the count of a calendar quota, or `None` if there is no room for it.
    pub fn caller_limit(&self, spec: &ScopeSpec, quota: Quota) -> Option<CallerQuota> {
        Some(CallerQuota { tier: self.step(spec, quota)?, kind: Kind::Limit { count: quota.count() as u32 } })
    }

    /// Frees the tiers that no key needs, at most once a second. Returns whether it has tried.
    #[cold]
    fn search_for_room(&self, clock: impl Fn() -> Timestamp) -> bool {
        let now = clock();
        let postpone = |due| (due <= now.raw()).then(|| now.saturating_add(Duration::from_secs(1)).raw());
        if self.caller_quotas.next_search.fetch_update(Relaxed, Relaxed, postpone).is_err() {
            return false;
        }
        // Without a gossip task, full buckets are not evicted, and would keep their tiers.
        if !self.is_attached() {
            self.for_each_bucket(clock, |seat, now| {
                if seat.quota_id().is_tier()
                    && seat.tat().is_full_since(now)
                    && let Some(spec) = self.scopes.get(self.tiers.scope_of(seat.quota_id()))
                {
                    self.move_bucket(seat, spec.meter().quota_id, seat.tat());
                }
            });
        }
        self.collect_tiers();
        true
    }

    /// Returns the meter for the fast path, if the caller has named a token bucket that admits requests.
    #[inline(always)]
    pub fn bucket_meter_with(&self, named: &CallerQuota, name: &'static str) -> Option<Meter> {
        matches!(named.kind, Kind::Bucket)
            .then(|| self.scopes.in_cluster(Meter::of_bucket(named.tier.meter.words(), name)))
    }

    /// Records the token bucket of a decision, and warns if the key keeps alternating between two.
    #[inline]
    pub fn note_caller_quota(&self, spec: &ScopeSpec, digest: Digest, meter: &Meter, clock: impl Fn() -> Timestamp) {
        let places = self.caller_quotas.histories.get_or_init(|| (0..History::PLACES).map(|_| 0.into()).collect());
        let place = &places[(digest.word() % History::PLACES) as usize];
        let (key, last) = ((digest.word() >> 48) as u16, meter.quota_id.raw());
        let before = History::from_word(place.load(Relaxed));
        if before.key != key {
            place.store(History { key, last, former: last, minute: 0, returns: 0 }.word(), Relaxed);
        } else if before.last != last {
            let minute = (clock().saturating_since(Timestamp::ZERO).as_secs() / 60) as u8;
            let is_return = before.former == last && minute.wrapping_sub(before.minute) <= 1;
            let returns = if is_return { before.returns.saturating_add(1) } else { 0 };
            place.store(History { key, last, former: before.last, minute, returns }.word(), Relaxed);
            if returns >= History::REPORTED_RETURNS && spec.controls().is_first(Mistake::AlternatingQuotas) {
                warn_of_alternation(spec);
            }
        }
    }
}

#[cold]
fn warn_of_alternation(spec: &ScopeSpec) {
    tracing::warn!(
        scope = spec.name(),
        "a key keeps alternating between two quotas, which share one bucket; use a scope for each limit"
    );
}

/// Returns whether `quota` has the kind of window of the scope's quota, but lacks its time zone or start day.
pub(super) fn omits_anchor(of_scope: &Quota, quota: &Quota) -> bool {
    // Shorter windows are the same in nearly all zones.
    let lacks_zone = of_scope.zone().is_some() && quota.zone().is_none() && quota.window() >= Some(Window::Day);
    let lacks_day = of_scope.start_day() > Some(1) && quota.start_day() == Some(1);
    quota.window() == of_scope.window() && (lacks_zone || lacks_day)
}

pub(super) fn warn_of_omitted_anchor(spec: &ScopeSpec, plan: &str, quota: &Quota) {
    tracing::warn!(
        scope = spec.name(), plan, %quota, scope_quota = %spec.quota(),
        "quota lacks the time zone or start day of its scope; a key that changes between them starts at 0"
    );
}
