//! The generic cell rate algorithm (ITU-T I.371, annex A), and the functions that apply updates from peers to a bucket.

use std::time::Duration;

use super::{Decision, Quota, Timestamp, timestamp::TICKS_PER_NANO};

/// Theoretical arrival time (TAT): the instant at which a bucket would be full again, in sixteenths of a nanosecond.
///
/// `tokens = burst - max(0, TAT - now) / T`, where `T` is the time in which one permit returns. If the TAT is at or
/// before `now`, the bucket is full. A missing bucket counts as full.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tat(u64);

impl Tat {
    /// The TAT of a bucket that was never used.
    pub const FULL: Self = Self(0);

    /// Returns the theoretical arrival time (TAT) of a bucket that is full again at `instant`.
    pub const fn full_at(instant: Timestamp) -> Self {
        Self(instant.ticks())
    }

    /// Creates a TAT from the value of [`Tat::raw`].
    pub(crate) const fn from_raw(raw: u64) -> Self {
        Self(raw)
    }

    /// Returns the TAT as a number, which is the form that a table stores.
    pub(crate) const fn raw(self) -> u64 {
        self.0
    }

    /// Returns whether the bucket has been continuously full since `instant`.
    pub const fn is_full_since(self, instant: Timestamp) -> bool {
        self.0 <= instant.ticks()
    }

    /// Returns the time until the bucket is full.
    pub const fn until_full(self, now: Timestamp) -> Duration {
        ticks_to_duration(self.0.saturating_sub(now.ticks()))
    }
}

/// The level of a bucket in the form that peers receive: the number of permits missing from it, in units of 1/65,536
/// permit.
///
/// The value depends neither on a clock nor on the quota of the receiving node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Missing(u64);

impl Missing {
    const FRACTION_BITS: u32 = 16;

    /// Creates a level from its wire form.
    pub const fn from_raw(raw: u64) -> Self {
        Self(raw)
    }

    /// Returns the wire form, in units of 1/65,536 permit.
    pub const fn raw(self) -> u64 {
        self.0
    }
}

/// A quota converted to ticks, for the arithmetic of the hot path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gcra {
    /// `T`: the time in which one permit returns, in ticks. Never 0.
    interval: u64,
    /// Price of one admitted permit, in ticks. The price is `T`, or higher if this node may use only a share of the
    /// quota.
    price: u64,
    /// The longest time, in ticks, that a bucket may need to become full after it admits a request. This is the refill
    /// time of an empty bucket, or less if the request must leave permits in the bucket; see [`Gcra::keeping`].
    tolerance: u64,
    /// The debt limit, in ticks: no change can make a bucket need more time than this to become full. The limit is
    /// twice the refill time of an empty bucket. See promises P4 and P6 in `DESIGN.md`.
    debt_limit: u64,
    /// Permits in a full bucket, which is also the largest possible cost of a request. 0 if the quota refuses every
    /// request.
    burst: u64,
}

impl Gcra {
    /// Converts `quota` to ticks.
    pub const fn new(quota: &Quota) -> Self {
        let interval = quota.interval_ticks();
        // Cannot overflow: a refill takes at most ten years, 5.1e18 ticks.
        let tolerance = quota.burst_size() * interval;
        let burst = if quota.refuses_all() { 0 } else { quota.burst_size() };
        Self::from_parts(interval, interval, tolerance, burst)
    }

    /// Creates a `Gcra` from the values of [`Gcra::parts`].
    pub(crate) const fn from_parts(interval: u64, price: u64, tolerance: u64, burst: u64) -> Self {
        // Cannot overflow: `tolerance` is at most 5.1e18 ticks, so `tolerance * 2` fits into a `u64`.
        Self { interval, price, tolerance, debt_limit: tolerance * 2, burst }
    }

    /// Returns the values that a scope stores: interval, price, tolerance and burst.
    pub(crate) const fn parts(&self) -> [u64; 4] {
        [self.interval, self.price, self.tolerance, self.burst]
    }

    pub(crate) const fn interval(&self) -> u64 {
        self.interval
    }

    /// Returns this quota for a node that can reach `seen` of the cluster's `all` nodes, including itself.
    ///
    /// The node may use only the fraction `seen / all` of the rate and burst. With a half, for example, a request for
    /// one permit takes two permits from the bucket. If the fraction changes, existing buckets keep their levels.
    #[must_use]
    pub fn with_share(self, seen: u32, all: u32) -> Self {
        let price = u128::from(self.interval) * u128::from(all.max(seen)) / u128::from(seen.max(1));
        let price = u64::try_from(price).unwrap_or(u64::MAX).clamp(self.interval, self.tolerance);
        Self { price, ..self }
    }

    /// Returns a copy of this quota that admits a request only if at least `keep` permits remain in the bucket
    /// afterwards. The burst of the copy is smaller by `keep`. The refill rate and the debt limit stay the same.
    #[must_use]
    pub const fn keeping(self, keep: u64) -> Self {
        let kept = keep.saturating_mul(self.interval);
        Self { tolerance: self.tolerance.saturating_sub(kept), burst: self.burst.saturating_sub(keep), ..self }
    }

    /// Returns the number of permits that each request must leave in the bucket; see [`Gcra::keeping`].
    pub(crate) const fn kept(&self) -> u64 {
        (self.debt_limit / 2 - self.tolerance) / self.interval
    }

    /// Returns the ticks to charge for a request for `cost` permits, capped at a full bucket. Without the cap, a node
    /// that may use only a share of the quota could never admit a request for the whole burst.
    #[inline]
    const fn ticks_of(&self, cost: u64) -> u64 {
        let ticks = cost.saturating_mul(self.price);
        if ticks > self.tolerance { self.tolerance } else { ticks }
    }

    /// Returns the ticks to charge for `permits` that were already admitted. The charge can exceed a full bucket,
    /// except if this node may use only a share of the quota.
    const fn ticks_of_update(&self, permits: u64) -> u64 {
        if self.price == self.interval { permits.saturating_mul(self.interval) } else { self.ticks_of(permits) }
    }

    /// Returns the time that an empty bucket takes to refill.
    pub const fn refill_time(&self) -> Duration {
        ticks_to_duration(self.tolerance)
    }

    /// Returns the TAT after admitting `cost` permits now, or `None` if the bucket has too few permits.
    ///
    /// With a `cost` of 0, the result is `None` if the bucket is in debt.
    #[inline]
    pub const fn admit(&self, tat: Tat, now: Timestamp, cost: u64) -> Option<Tat> {
        if cost > self.burst {
            return None;
        }
        let now = now.ticks();
        let after = max(tat.0, now).saturating_add(self.ticks_of(cost));
        if after - now <= self.tolerance { Some(Tat(after)) } else { None }
    }

    /// Returns the ticks until the bucket has `cost` permits, or `None` if `cost` exceeds the burst.
    #[inline]
    pub(crate) const fn wait(&self, tat: Tat, now: Timestamp, cost: u64) -> Option<u64> {
        if cost > self.burst {
            return None;
        }
        let until_full = tat.0.saturating_sub(now.ticks());
        // Cannot overflow: `ticks_of` returns at most `tolerance`.
        Some(until_full.saturating_sub(self.tolerance - self.ticks_of(cost)))
    }

    /// Returns the number of permits in the bucket, multiplied by the number of ticks in which one permit returns.
    #[inline]
    pub(crate) const fn slack(&self, tat: Tat, now: Timestamp) -> u64 {
        self.tolerance.saturating_sub(tat.0.saturating_sub(now.ticks()))
    }

    /// Returns the number of whole permits that remain in the bucket.
    #[inline]
    const fn remaining(&self, tat: Tat, now: Timestamp) -> u64 {
        let permits = self.slack(tat, now) / self.price;
        if permits < self.burst { permits } else { self.burst }
    }

    /// Returns the decision that admits a request. `tat` is the bucket's TAT after the request.
    #[inline]
    pub const fn allowed(&self, tat: Tat, now: Timestamp) -> Decision {
        Decision::allow(self.burst, self.remaining(tat, now), tat.until_full(now))
    }

    /// Returns the decision on a refused request for `cost` permits. `tat` is the bucket's TAT.
    #[inline]
    pub const fn refused(&self, tat: Tat, now: Timestamp, cost: u64) -> Decision {
        let retry_after = match self.wait(tat, now, cost) {
            Some(ticks) => Some(ticks_to_duration(ticks)),
            None => None,
        };
        Decision::refuse(self.burst, self.remaining(tat, now), tat.until_full(now), retry_after)
    }

    /// Charges `permits` in addition to all earlier charges. `DESIGN.md` calls this the additive law.
    ///
    /// `TAT = max(TAT, now) + permits * price`, where TAT is the theoretical arrival time, and `price` is the time in
    /// which this node's share of the quota returns one permit. The TAT never moves beyond the debt limit, and never to
    /// an earlier instant.
    #[must_use]
    pub const fn charge(&self, tat: Tat, now: Timestamp, permits: u64) -> Tat {
        if permits == 0 {
            return tat;
        }
        let charged = max(tat.0, now.ticks()).saturating_add(self.ticks_of_update(permits));
        self.within_debt_limit(tat, now, charged)
    }

    /// Returns the current state of the bucket, in the form of a decision on a request with a cost of 0.
    pub const fn state(&self, tat: Tat, now: Timestamp) -> Decision {
        match self.admit(tat, now, 0) {
            Some(_) => self.allowed(tat, now),
            None => self.refused(tat, now, 0),
        }
    }

    /// Converts a theoretical arrival time (TAT) from another quota to this quota. `interval` is the time in which one
    /// permit returns under the other quota, in ticks.
    ///
    /// The number of permits missing from the bucket stays the same, but is capped at the debt limit of this quota.
    #[must_use]
    pub(crate) const fn convert_tat(&self, tat: Tat, now: Timestamp, interval: u64) -> Tat {
        let missing = tat.0.saturating_sub(now.ticks());
        if missing == 0 {
            return tat;
        }
        let missing = missing as u128 * self.interval as u128 / interval as u128;
        let bounded = if missing > self.debt_limit as u128 { self.debt_limit } else { missing as u64 };
        Tat(now.ticks().saturating_add(bounded))
    }

    /// Gives back consumed permits: at most `permits`, and no more than fit into the bucket.
    ///
    /// Returns the new TAT, and the number of permits that were given back, rounded up to a whole number.
    pub const fn refund(&self, tat: Tat, now: Timestamp, permits: u64) -> (Tat, u64) {
        let missing = tat.0.saturating_sub(now.ticks());
        let most = missing.div_ceil(self.price);
        let given = if permits < most { permits } else { most };
        let back = given.saturating_mul(self.price);
        // `given` is rounded up, so `back` can exceed `missing`. Never subtract more than `missing`: a TAT before `now`
        // would mean that the bucket was already full at that time.
        (Tat(tat.0 - if back < missing { back } else { missing }), given)
    }

    /// Applies the level that a peer reported for the same key: the number of permits `missing` from the peer's bucket.
    /// `DESIGN.md` calls this the max law.
    ///
    /// `TAT = max(TAT, now + missing * T)`, where TAT is the theoretical arrival time, and `T` is the time in which one
    /// permit returns. The TAT never moves beyond the debt limit, and never to an earlier instant.
    #[must_use]
    pub const fn raise(&self, tat: Tat, now: Timestamp, missing: Missing) -> Tat {
        let ticks = (missing.0 as u128 * self.interval as u128) >> Missing::FRACTION_BITS;
        let ticks = if ticks > self.debt_limit as u128 { self.debt_limit } else { ticks as u64 };
        if ticks == 0 {
            return tat;
        }
        self.within_debt_limit(tat, now, now.ticks().saturating_add(ticks))
    }

    /// Returns the number of permits missing from the bucket. The number is rounded down, so a peer that applies it
    /// never charges too much.
    pub const fn missing(&self, tat: Tat, now: Timestamp) -> Missing {
        self.missing_without(tat, now, 0)
    }

    /// Like [`Gcra::missing`], but does not count this node's `unpublished` permits. Assumes that the node's share of
    /// the quota has not changed since these permits were admitted.
    pub(crate) const fn missing_without(&self, tat: Tat, now: Timestamp, unpublished: u64) -> Missing {
        let ahead = tat.0.saturating_sub(now.ticks()).saturating_sub(unpublished.saturating_mul(self.price));
        let raw = ((ahead as u128) << Missing::FRACTION_BITS) / self.interval as u128;
        Missing(if raw > u64::MAX as u128 { u64::MAX } else { raw as u64 })
    }

    /// Returns how many of `permits` cannot be charged, because the bucket would go beyond the debt limit. The result
    /// is in thousandths of a permit.
    pub(crate) const fn beyond_debt_limit(&self, tat: Tat, now: Timestamp, permits: u64) -> u64 {
        if permits == 0 {
            return 0;
        }
        let charged = max(tat.0, now.ticks()).saturating_add(self.ticks_of_update(permits));
        let beyond = charged.saturating_sub(max(tat.0, self.latest(now).0));
        thousandths(beyond as u128 * 1_000 / self.interval as u128)
    }

    /// Multiplies `permits` by the fraction of the bucket that is empty. Returns the result in thousandths of a permit.
    pub(crate) const fn used_part(&self, tat: Tat, now: Timestamp, permits: u64) -> u64 {
        let used = self.tolerance - self.slack(tat, now);
        thousandths((permits as u128 * 1_000).saturating_mul(used as u128) / self.tolerance as u128)
    }

    /// Returns the TAT of a bucket that is at the debt limit at `now`.
    pub(crate) const fn latest(&self, now: Timestamp) -> Tat {
        Tat(now.ticks().saturating_add(self.debt_limit))
    }

    const fn within_debt_limit(&self, tat: Tat, now: Timestamp, wanted: u64) -> Tat {
        let latest = self.latest(now).0;
        let bounded = if wanted > latest { latest } else { wanted };
        Tat(max(tat.0, bounded))
    }
}

const fn thousandths(count: u128) -> u64 {
    if count > u64::MAX as u128 { u64::MAX } else { count as u64 }
}

const fn max(a: u64, b: u64) -> u64 {
    if a > b { a } else { b }
}

/// Converts ticks to a duration. The duration is rounded up, so a caller that waits this long never retries too early.
const fn ticks_to_duration(ticks: u64) -> Duration {
    Duration::from_nanos(ticks.div_ceil(TICKS_PER_NANO))
}
