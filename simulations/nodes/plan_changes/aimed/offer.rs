//! A scope, with the change of its quota, and the way in which its nodes learn of that.

use std::{ops::Range, time::Duration};

use peerlimit::{Configured, Limiter, Quota, Rules, Window};
use peerlimit_testkit::{shop::Mode, virtual_net::TIMEOUT};
use rand::{RngExt as _, rngs::StdRng, seq::IndexedRandom as _};

use super::{millis, program::Program};

pub const KEYS: [&str; 4] = ["ann", "bob", "cat", "dan"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// A bucket of 100 a day now refills within this many seconds.
    Faster(u64),
    Wider,
    Slower,
    Narrower,
    /// The quota refuses all for a while.
    Suspended,
    BucketToWindow,
    WiderWindow,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    /// Callers name another plan.
    Plan,
    /// Callers pass another quota to `with_quota`.
    Quota,
    /// Callers stop naming a plan.
    EndOfPlan,
    /// The rules for the keys change.
    Rule,
    EndOfRule,
    /// The rules give a plan another quota.
    Reload,
    ScopeQuota,
}

/// The quota that a node has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    Former,
    Suspended,
    New,
}

#[derive(Clone, Copy, Debug)]
pub struct Offer {
    pub mode: Mode,
    pub program: Program,
    pub way: Way,
    pub change: Change,
    /// When the first node can get the change.
    pub at: Duration,
    /// How much later the last node can get it.
    pub lag: Duration,
}

impl Change {
    const FASTER: [Self; 4] = [Self::Faster(1), Self::Faster(5), Self::Faster(40), Self::Faster(400)];
    const OTHERS: [Self; 6] =
        [Self::Wider, Self::Slower, Self::Narrower, Self::Suspended, Self::BucketToWindow, Self::WiderWindow];

    pub fn quota(self, stage: Stage) -> Quota {
        let refilled_in = |seconds| Quota::new(100, Duration::from_secs(seconds)).unwrap();
        let month = |permits| Quota::per_calendar(permits, Window::Month);
        let (former, new) = match self {
            Self::Faster(seconds) => (Quota::per_day(100), refilled_in(seconds)),
            Self::Wider => (Quota::per_day(100), Quota::per_day(1_000)),
            Self::Slower => (refilled_in(5), Quota::per_day(100)),
            Self::Narrower => (Quota::per_day(1_000), Quota::per_day(100)),
            Self::Suspended => (Quota::per_day(1_000), Quota::per_day(1_000)),
            Self::BucketToWindow => (Quota::per_day(100), month(1_000)),
            Self::WiderWindow => (month(100), month(1_000)),
        };
        match stage {
            Stage::Former => former,
            Stage::Suspended => former.refuse_all(),
            Stage::New => new,
        }
    }

    /// Returns whether the customers ask for more than the new quota has.
    pub fn is_downgrade(self) -> bool {
        matches!(self, Self::Slower | Self::Narrower)
    }
}

impl Way {
    const RETURNS: [Self; 2] = [Self::EndOfPlan, Self::EndOfRule];
    const OTHERS: [Self; 5] = [Self::Plan, Self::Quota, Self::Rule, Self::Reload, Self::ScopeQuota];
}

impl Offer {
    pub fn draw(random: &mut StdRng, times: Range<Duration>) -> Self {
        let way = *[&Way::RETURNS[..], &Way::OTHERS].concat().choose(random).unwrap();
        let change = *[&Change::FASTER[..], &Change::OTHERS].concat().choose(random).unwrap();
        Self { way, change, ..Self::draw_return(random, times) }
    }

    /// Draws a return to the scope's own, faster quota.
    pub fn draw_return(random: &mut StdRng, times: Range<Duration>) -> Self {
        Self {
            mode: *Mode::ALL.choose(random).unwrap(),
            program: *Program::ALL.choose(random).unwrap(),
            way: *Way::RETURNS.choose(random).unwrap(),
            change: *Change::FASTER.choose(random).unwrap(),
            at: random.random_range(times),
            lag: millis(*[0, 0, 300, 2_000].choose(random).unwrap()),
        }
    }

    /// Creates the scope or loads its rules. Returns the handle that callers use from then on.
    pub fn load(&self, limiter: &Limiter, name: &str, stage: Stage) -> Configured {
        let quota = self.change.quota(stage);
        let of_scope = match self.way {
            Way::Plan | Way::Quota | Way::Reload => self.change.quota(Stage::Suspended),
            Way::Rule => self.change.quota(Stage::Former),
            Way::EndOfPlan | Way::EndOfRule => self.change.quota(Stage::New),
            Way::ScopeQuota => quota,
        };
        let scope = limiter.scope(name, of_scope);
        let with_plan = |rules: Rules, stage: Stage| rules.plan(format!("{stage:?}"), self.change.quota(stage));
        match (self.way, stage) {
            (Way::Plan | Way::EndOfPlan, _) => {
                let plans = [Stage::Former, Stage::Suspended, Stage::New].into_iter().fold(Rules::new(), with_plan);
                scope.set_rules(plans).unwrap();
            }
            (Way::EndOfRule, Stage::New) => scope.set_rules(Rules::new()).unwrap(),
            (Way::Rule | Way::EndOfRule, _) => {
                scope.set_rules(KEYS.iter().fold(Rules::new(), |rules, key| rules.quota_for(key, quota))).unwrap();
            }
            (Way::Reload, _) => scope.set_rules(Rules::new().plan("plan", quota)).unwrap(),
            (Way::ScopeQuota, _) => scope.set_quota(quota),
            (Way::Quota, _) => {}
        }
        let plain = self.mode.limit(&scope, TIMEOUT);
        match (self.way, stage) {
            (Way::EndOfPlan, Stage::New) | (Way::Rule | Way::EndOfRule | Way::ScopeQuota, _) => plain,
            (Way::Plan | Way::EndOfPlan, _) => plain.plan(&format!("{stage:?}")).unwrap(),
            (Way::Quota, _) => plain.with_quota(quota).unwrap(),
            (Way::Reload, _) => plain.plan("plan").unwrap(),
        }
    }
}
