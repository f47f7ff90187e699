//! Rules and plans that change between a reservation and its settlement, and corrections that name no plan.

use std::time::{Duration, UNIX_EPOCH};

use peerlimit::{Configured, Quota, Reservation, Rules, Scope, Window};
use tokio::time::sleep;

use crate::streams::yearly;

/// Enough keys to meet each owner.
const KEYS: [&str; 8] = ["ann", "bob", "eve", "ida", "joe", "kim", "lea", "max"];
const HELD: u64 = 500;
/// A real cost below the held permits, and one above them.
const COSTS: [u64; 2] = [6, 900];

/// The nodes of a test.
pub struct Nodes<F> {
    /// Creates a scope on each node, and returns the handles.
    pub create: F,
    /// The time in which a count reaches all nodes.
    pub delivery: Duration,
}

/// One scope on all nodes. The first node reserves, and the last one makes all other calls.
struct Limit {
    name: String,
    handles: Vec<Configured>,
    delivery: Duration,
}

/// Returns a token bucket that regains no permit during a test.
fn slow(burst: u64) -> Quota {
    Quota::per_day(100).burst(burst)
}

impl<F: Fn(&str, Quota) -> Vec<Configured>> Nodes<F> {
    async fn limit(&self, name: String, quota: Quota, rules: &Rules) -> Limit {
        let limit = Limit { handles: (self.create)(&name, quota), name, delivery: self.delivery };
        limit.change(|scope| scope.set_rules(rules.clone()).unwrap());
        sleep(self.delivery).await;
        limit
    }

    pub async fn check_renamed_plans(&self) {
        let kinds = [yearly(9_000), Quota::per_sliding(9_000, Duration::from_hours(24)), slow(9_000)];
        let other = Quota::per_calendar(7, Window::Month);
        for (kind, paid) in kinds.into_iter().enumerate() {
            let settings =
                [(Quota::REFUSE_ALL, paid), (Quota::REFUSE_ALL, other), (Quota::per_day(7), other), (other, other)];
            for (setting, (of_scope, free)) in settings.into_iter().enumerate() {
                let rules = |name| Rules::new().plan("free", free).plan(name, paid);
                let limit = self.limit(format!("renamed-{kind}-{setting}"), of_scope, &rules("pro")).await;
                let open = reserve(&limit.first("pro")).await;
                sleep(self.delivery).await;
                limit.change(|scope| scope.set_rules(rules("team")).unwrap());
                let costs = settle(open).await;
                limit.assert_counts(&limit.last("team"), costs).await;
            }
        }
    }

    pub async fn check_renamed_plan_with_a_start(&self) {
        let rules = |name| Rules::new().plan(name, Quota::per_fixed_months(9_000, 12));
        let limit = self.limit("renamed-start".into(), Quota::REFUSE_ALL, &rules("pro")).await;
        let start = UNIX_EPOCH + Duration::from_hours(24 * 200);
        let open = reserve(&limit.first("pro").starting_at(start).unwrap()).await;
        limit.change(|scope| scope.set_rules(rules("team")).unwrap());
        let costs = settle(open).await;
        limit.assert_counts(&limit.last("team").starting_at(start).unwrap(), costs).await;
    }

    /// The former rules return after the settlement.
    pub async fn check_passing_rules(&self) {
        let plans = Rules::new().plan("free", Quota::per_sliding(9_000, Duration::from_hours(24)));
        let plans = plans.plan("suspended", Quota::REFUSE_ALL);
        let with_pro = plans.clone().plan("pro", yearly(9_000));
        let assigned = |plan| KEYS.iter().fold(with_pro.clone(), |rules, key| rules.assign(key, plan));
        let cases = [
            (Some("pro"), with_pro.clone(), assigned("suspended")),
            (Some("free"), assigned("pro"), with_pro.clone()),
            (Some("pro"), with_pro.clone(), plans),
            (None, with_pro.clone(), assigned("free")),
        ];
        for (case, (plan, usual, passing)) in cases.into_iter().enumerate() {
            let limit = self.limit(format!("passing-{case}"), slow(9_000), &usual).await;
            let handle = plan.map_or_else(|| limit.handles[0].clone(), |plan| limit.first(plan));
            let open = reserve(&handle).await;
            limit.change(|scope| scope.set_rules(passing.clone()).unwrap());
            let costs = settle(open).await;
            limit.change(|scope| scope.set_rules(usual.clone()).unwrap());
            limit.assert_counts(&handle, costs).await;
        }
    }

    pub async fn check_calls_without_a_plan(&self) {
        let sliding = |count| Quota::per_sliding(count, Duration::from_hours(24));
        for (kind, quota) in [yearly, sliding, slow].into_iter().enumerate() {
            let rules = Rules::new().plan("suspended", Quota::REFUSE_ALL).plan("free", quota(7));
            let limit = self.limit(format!("plain-{kind}"), Quota::REFUSE_ALL, &rules.plan("pro", quota(9_000))).await;
            let (pro, plain) = (limit.first("pro"), limit.handles.last().unwrap());
            let _final = reserve(&pro).await;
            limit.assert_counts(plain, [HELD; 8]).await;
            for key in KEYS {
                assert!(plain.check(key).await.unwrap().is_impossible(), "{}", limit.name);
                let _state = plain.refund(key, 30).await.unwrap();
                let _state = plain.charge(key, 100).await.unwrap();
            }
            limit.assert_counts(&pro, [HELD + 70; 8]).await;
            for key in KEYS {
                plain.reset(key).await.unwrap();
            }
            limit.assert_counts(&pro, [0; 8]).await;
            assert_eq!(plain.scope().quota(), Quota::REFUSE_ALL);
        }
    }

    pub async fn check_exemptions(&self) {
        for (kind, quota) in [yearly(9_000), slow(9_000)].into_iter().enumerate() {
            let rules = Rules::new().plan("pro", quota);
            let limit = self.limit(format!("exempt-{kind}"), Quota::REFUSE_ALL, &rules).await;
            let open = reserve(&limit.first("pro")).await;
            limit.change(|scope| KEYS.iter().for_each(|key| scope.exempt(key)));
            let free = reserve(&limit.first("pro")).await;
            let costs = settle(open).await;
            limit.change(|scope| KEYS.iter().for_each(|key| scope.release(key)));
            settle(free).await;
            limit.assert_counts(&limit.last("pro"), costs).await;
        }
    }

    /// The count is far beyond the debt limit of the former plan.
    pub async fn check_upgrades(&self) {
        let rules = Rules::new().plan("free", slow(1_000)).plan("pro", slow(100_000));
        let limit = self.limit("upgrade".into(), Quota::REFUSE_ALL, &rules).await;
        let open = reserve(&limit.first("free")).await;
        sleep(self.delivery).await;
        limit.request("pro", 50_000).await;
        let costs = settle(open).await;
        limit.assert_counts(&limit.last("pro"), costs.map(|cost| 50_000 + cost)).await;
    }

    /// The former plan would regain all permits within the delivery time.
    pub async fn check_downgrades(&self) {
        let rules = Rules::new().plan("free", slow(2_000)).plan("pro", Quota::per_second(1_000_000));
        let limit = self.limit("downgrade".into(), Quota::REFUSE_ALL, &rules).await;
        let open = reserve(&limit.first("pro")).await;
        sleep(self.delivery).await;
        limit.request("free", 1_100).await;
        let costs = settle(open).await;
        limit.assert_counts(&limit.last("free"), costs.map(|cost| 1_100 + cost - HELD)).await;
    }

    /// The cost is far beyond the debt limit of the new plan.
    pub async fn check_large_costs_after_downgrades(&self) {
        let rules = Rules::new().plan("free", slow(1_000)).plan("pro", slow(100_000));
        let limit = self.limit("large-cost".into(), Quota::REFUSE_ALL, &rules).await;
        let open = reserve(&limit.first("pro")).await;
        sleep(self.delivery).await;
        limit.request("free", 1).await;
        for reservation in open {
            reservation.settle(50_000).await;
        }
        limit.assert_counts(&limit.last("pro"), [50_001; 8]).await;
    }
}

impl Limit {
    fn change(&self, change: impl Fn(&Scope)) {
        self.handles.iter().for_each(|handle| change(&handle.scope()));
    }

    fn first(&self, plan: &str) -> Configured {
        self.handles[0].plan(plan).unwrap()
    }

    fn last(&self, plan: &str) -> Configured {
        self.handles.last().unwrap().plan(plan).unwrap()
    }

    /// Changes the plan of each key. Only its owner, if it has one, knows that at once.
    async fn request(&self, plan: &str, cost: u64) {
        for key in KEYS {
            assert!(self.last(plan).check_n(key, cost).await.unwrap().allowed, "{}", self.name);
        }
        if !self.first(plan).is_exact() {
            sleep(self.delivery).await;
        }
    }

    async fn assert_counts(&self, reader: &Configured, expected: [u64; 8]) {
        sleep(self.delivery).await;
        let mut counts = Vec::new();
        for key in KEYS {
            counts.push(reader.usage(key).await.unwrap().used);
        }
        assert_eq!(counts, expected, "{}", self.name);
    }
}

async fn reserve(limit: &Configured) -> Vec<Reservation> {
    let mut open = Vec::new();
    for key in KEYS {
        let (decision, reservation) = limit.reserve(key, HELD).await.unwrap();
        assert!(decision.allowed, "{key}: {decision:?}");
        open.push(reservation);
    }
    open
}

/// Returns the cost of each key.
async fn settle(open: Vec<Reservation>) -> [u64; 8] {
    let costs = std::array::from_fn(|at| COSTS[at % 2]);
    for (reservation, cost) in open.into_iter().zip(costs) {
        reservation.settle(cost).await;
    }
    costs
}
