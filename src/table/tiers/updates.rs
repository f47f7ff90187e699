//! The quota of a bucket in the updates between nodes.

use crate::{
    bucket::{Missing, Timestamp},
    crdt::Digest,
    table::{Meter, ScopeSpec, StripedArc, Table, rules::Cause},
};

use super::{KeyQuota, Tier, Tiers};

/// When a bucket takes on the quota that a peer reports. An absent bucket always does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Adopt {
    /// The report is later than the bucket.
    Always,
    /// Neither is later, so the higher level wins, together with its quota. This is the peer's level.
    ///
    /// If a level could raise a bucket without bringing its quota, a slow copy would keep a fast one empty, and no
    /// request would find a quota to change.
    IfHigher(Missing),
    /// The bucket is later than the report.
    Never,
}

impl Adopt {
    /// For a report without a level.
    pub const IF_FULL: Self = Self::IfHigher(Missing::from_raw(0));
}

/// The tier of the previous update, which saves a search for the next one.
#[derive(Debug, Default)]
pub struct LastTier(Option<StripedArc<Tier>>);

impl LastTier {
    /// Returns the tier of a quota that a peer reports, or `None` if there is no room for it.
    fn of(&mut self, tiers: &Tiers, spec: &ScopeSpec, quota: KeyQuota) -> Option<&Tier> {
        if !self.0.as_ref().is_some_and(|tier| tier.quota == quota && tier.meter.scope == spec.index()) {
            self.0 = tiers.on_demand(spec, quota);
        }
        self.0.as_deref()
    }
}

impl Table {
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
        tier.map_or_else(|| (spec.meter(), None), |tier| (self.quotas().meter_of(&tier), Some(tier.quota)))
    }

    /// Returns the meter with which to apply a peer's update, and moves the key's bucket to it. `reported` is the quota
    /// of the peer's bucket, or `None` if it has the scope's.
    pub(crate) fn meter_for_update(
        &self,
        spec: &ScopeSpec,
        digest: Digest,
        reported: Option<KeyQuota>,
        adopt: Adopt,
        now: Timestamp,
    ) -> Meter {
        self.meter_for_next_update(&mut LastTier::default(), spec, digest, reported, adopt, now)
    }

    /// Like [`Table::meter_for_update`], for one of several updates.
    pub(crate) fn meter_for_next_update(
        &self,
        last: &mut LastTier,
        spec: &ScopeSpec,
        digest: Digest,
        reported: Option<KeyQuota>,
        adopt: Adopt,
        now: Timestamp,
    ) -> Meter {
        let names_no_window = reported.is_none_or(|reported| reported.quota.is_token_bucket());
        let (reported, adopt) = match names_no_window.then(|| self.assumed_quota(digest, now)).flatten() {
            Some(assumed) => (Some(assumed), Adopt::IF_FULL),
            None => (reported, adopt),
        };
        if reported.is_none() && !self.tiers.are_used() {
            return spec.meter();
        }
        let own = own_tier(spec, digest, reported);
        let tier = own.as_deref().or_else(|| last.of(&self.tiers, spec, reported?));
        let wanted = tier.map_or_else(|| spec.meter(), |tier| self.quotas().meter_of(tier));
        let plan = reported.and_then(|reported| reported.plan);
        let window = reported.and_then(|reported| reported.quota.carrier());
        if window.is_some() {
            self.calendar.note_use();
            if adopt == Adopt::Always {
                self.check_zone(spec, digest, plan, now);
            }
        }
        let chain = self.index.lock(self.place(digest));
        let meter = match self.find(&chain, spec.index(), digest) {
            Some(seat) if seat.quota_id() != wanted.quota_id => {
                let (held, _) = self.quotas().held_meter(&seat, spec, now);
                let follows = match adopt {
                    // The table has no room for the peer's quota.
                    _ if reported.is_some() && tier.is_none() => false,
                    Adopt::Always => true,
                    Adopt::IfHigher(level) => {
                        seat.tat().is_full_since(now) || held.gcra.missing(seat.tat(), now).permits() < level.permits()
                    }
                    Adopt::Never => false,
                };
                if follows && window.is_none() && !wanted.gcra.refuses_all() {
                    self.note_other_quota(&seat, spec, tier, Cause::Update, now);
                }
                if follows { self.quotas().try_move(&seat, spec, wanted, now) } else { held }
            }
            _ => wanted,
        };
        if plan.is_none() && meter.gcra.is_window() { self.with_exact_limit(spec, meter, digest) } else { meter }
    }
}

/// Returns the token bucket that this node's rules give to the key or its plan, unless it could not hold all that the
/// peer admits. After a deploy, no reload moves the copies, so they must have the new rate from the start.
// Test: `plan_that_a_deploy_edits_applies_before_the_next_request`.
fn own_tier(spec: &ScopeSpec, digest: Digest, reported: Option<KeyQuota>) -> Option<StripedArc<Tier>> {
    if reported.is_some_and(|theirs| !theirs.quota.is_token_bucket()) {
        return None;
    }
    let own = spec.controls().tier_for(digest, reported.and_then(|theirs| theirs.plan), None)?;
    let holds = reported.is_none_or(|theirs| own.quota.quota.burst_size() >= theirs.quota.burst_size());
    (holds && !own.quota.quota.refuses_all()).then_some(own)
}
