//! The rules in force, in the form in which decisions read them.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Weak,
};

use parking_lot::Mutex;

use crate::{
    bucket::Quota,
    crdt::{Digest, ScopeId},
    table::{Meter, Outcome, Override, StripedArc, Tally, shared_quota::SharedQuota, tiers::Tier},
    time_zones::ZoneId,
};

use super::NamedStarts;

/// The rules of one scope. A new set of rules is a new book.
#[derive(Default)]
pub(in crate::table) struct RuleBook {
    pub(in crate::table) keys: HashMap<Box<[u8]>, KeyRule>,
    /// The plans, followed by the different quotas of single keys.
    pub(in crate::table) quotas: Vec<Assignment>,
    /// The index of each plan in `quotas`.
    pub(in crate::table) plans: HashMap<ScopeId, u32>,
    /// The same by name. Callers search it for each request, which is faster than calculating and hashing an id.
    pub(in crate::table) plans_by_name: BTreeMap<&'static str, u32>,
    /// The time zones of the calendar quotas; `None` stands for UTC.
    pub(in crate::table) zones: BTreeSet<Option<ZoneId>>,
    /// Plans of earlier rules that callers still hold. They apply again if later rules have their names.
    pub(super) retired: Vec<Weak<Plan>>,
    pub(in crate::table) longest_ban_millis: u32,
    pub(in crate::table) lockout_millis: u32,
    pub(in crate::table) count: usize,
    pub(super) fingerprint: u128,
}

/// What the rules say about one key.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::table) struct KeyRule {
    /// An index into [`RuleBook::quotas`].
    pub(in crate::table) quota: Option<u32>,
    pub(in crate::table) fixed: Option<Override>,
}

/// A quota of the rules, and the plan under whose name its requests appear.
#[derive(Clone, Debug)]
pub(in crate::table) struct Assignment {
    pub(in crate::table) tier: StripedArc<Tier>,
    pub(in crate::table) plan: StripedArc<Plan>,
    /// The quota, with its time zone and start day. The tier may be only its [step](super::steps).
    pub(in crate::table) quota: Quota,
}

impl Assignment {
    /// Returns the meter for a node without peers.
    #[inline(always)]
    pub(super) fn meter(&self) -> Meter {
        Meter { name: self.plan.policy(), ..self.tier.meter_for(&self.quota) }
    }
}

impl RuleBook {
    /// Maps the keys with a quota to its index. `digests` has one digest for each entry of `keys`, in their order.
    pub(in crate::table) fn assigned(&self, digests: impl Iterator<Item = Digest>) -> HashMap<u64, u32> {
        digests.zip(self.keys.values()).filter_map(|(digest, rule)| Some((digest.word(), rule.quota?))).collect()
    }

    /// Returns each plan once. All quotas of single keys have the same plan, which comes last.
    pub(in crate::table) fn all_plans(&self) -> impl Iterator<Item = &StripedArc<Plan>> {
        self.quotas.iter().take(self.plans.len() + 1).map(|assignment| &assignment.plan)
    }
}

/// A plan of one scope. It outlives changes of the rules, so that a caller's handle always has the current quota.
#[derive(Debug)]
pub struct Plan {
    /// `None` for the plan that stands for all quotas of single keys.
    id: Option<ScopeId>,
    /// The name in decisions: `scope/plan`, or `plan` in the default scope.
    policy: &'static str,
    /// Empty while the rules lack the plan. Writers hold `Table::loading_rules`.
    quota: SharedQuota,
    pub(super) named_starts: NamedStarts,
    tally: Tally,
    /// The totals that [`Plan::take_outcomes`] has last seen.
    reported: Mutex<[u64; Outcome::ALL.len()]>,
}

impl Plan {
    pub(super) fn new(id: Option<ScopeId>, policy: &'static str) -> Self {
        Self {
            id,
            policy,
            quota: SharedQuota::default(),
            named_starts: NamedStarts::default(),
            tally: Tally::default(),
            reported: Mutex::default(),
        }
    }

    pub(super) fn set_tier(&self, tier: Option<(&Tier, Quota)>) {
        self.quota.set(tier.map(|(tier, quota)| (tier.meter, quota)));
    }

    /// Returns the id by which peers know the plan; `None` for the quotas of single keys.
    pub fn id(&self) -> Option<ScopeId> {
        self.id
    }

    /// Returns the name of the plan.
    pub fn name(&self) -> &'static str {
        self.policy.rsplit('/').next().unwrap_or_default()
    }

    /// Returns the name in decisions.
    pub fn policy(&self) -> &'static str {
        self.policy
    }

    /// Returns the plan's quota, or `None` if the rules no longer have the plan.
    pub fn quota(&self) -> Option<Quota> {
        self.quota.quota()
    }

    /// Returns the meter for a node without peers and its quota, or `None` if the rules no longer have the plan.
    #[inline(always)]
    pub(super) fn meter(&self) -> Option<(Meter, Quota)> {
        self.quota.get(self.policy)
    }

    /// Returns the [meter](Plan::meter) of a token bucket.
    #[inline(always)]
    pub(super) fn bucket(&self) -> Option<Meter> {
        self.quota.bucket(self.policy)
    }

    /// Returns the [meter](Plan::meter) of a window, and the [`Quota::calendar_word`].
    #[inline(always)]
    pub(in crate::table) fn window(&self) -> Option<(Meter, u64)> {
        self.quota.window(self.policy)
    }

    /// Returns the counts of the plan's requests.
    pub fn tally(&self) -> &Tally {
        &self.tally
    }

    /// Returns how many requests had each outcome since the last call, in the order of [`Outcome::ALL`].
    pub fn take_outcomes(&self) -> [u64; Outcome::ALL.len()] {
        let mut reported = self.reported.lock();
        let totals = self.tally.totals();
        let before = std::mem::replace(&mut *reported, totals);
        std::array::from_fn(|at| totals[at].saturating_sub(before[at]))
    }
}
