//! Usage follows the key: through changes of rules, plans that callers name, deploys and lost updates.

use peerlimit::Rules;

use super::*;

const FREE: Quota = Quota::per_day(200);
const PLUS: Quota = Quota::per_day(210);
/// Far beyond the debt limit of `FREE`.
const PRO: Quota = Quota::per_day(1_000);

fn plans() -> Rules {
    Rules::new().plan("plus", PLUS).plan("pro", PRO).plan("fast", Quota::per_minute(600))
}

impl Service {
    pub(super) fn with_rules(seed: u64, size: usize, quota: Quota, rules: &Rules) -> Self {
        let mut service = Self::new(seed, size, quota, |config| config.key_ttl = secs(5));
        service.roll_out(rules);
        service
    }

    /// Loads rules node by node, within a second.
    fn roll_out(&mut self, rules: &Rules) {
        for node in self.nodes.clone() {
            self.cluster.set_rules(node, PAID, rules);
            self.run(secs(1) / self.nodes.len() as u32);
        }
    }

    /// Sends requests to the nodes in turn, 10 ms apart, and returns how many pass.
    fn passing(&mut self, plan: Option<&str>, key: &str, requests: usize) -> usize {
        let pass = |request: &usize| {
            self.run(millis(10));
            self.cluster.decide_on(self.nodes[request % self.nodes.len()], (PAID, plan, key), 1).allowed
        };
        (0..requests).filter(pass).count()
    }

    #[track_caller]
    fn assert_left(&mut self, plan: Option<&str>, key: &str, right: u64) {
        for node in self.nodes.clone() {
            let left = self.cluster.peek_on(node, (PAID, plan, key)).remaining;
            assert_eq!(left, right, "seed {}: node {node}, key {key}", self.seed);
        }
    }
}

#[test]
fn raised_quota_admits_exactly_the_difference() {
    play("raised_quota_admits_exactly_the_difference", |seed| {
        let before = plans().plan("basic", FREE).assign("moved", "basic").plan("grown", FREE).assign("member", "grown");
        let after =
            plans().assign("moved", "plus").plan("grown", PLUS).assign("member", "grown").quota_for("own", PLUS);
        let keys = [(None, "own"), (None, "moved"), (None, "member"), (Some("plus"), "named")];
        for deploys in [false, true] {
            let mut service = Service::with_rules(seed, 3, FREE, &before);
            for (_, key) in keys {
                assert_eq!(service.passing(None, key, 220), 200, "seed {seed}: {key}");
            }
            if deploys {
                service.deploy(|cluster, node| cluster.set_rules(node, PAID, &after));
            } else {
                service.roll_out(&after);
            }
            for (plan, key) in keys {
                assert_eq!(service.passing(plan, key, 30), 10, "seed {seed}: {key}, deploy: {deploys}");
            }
        }
    });
}

#[test]
fn large_plans_keep_their_counts_on_nodes_without_rules() {
    play("large_plans_keep_their_counts_on_nodes_without_rules", |seed| {
        let rules = plans().assign("assigned", "pro").quota_for("slow", Quota::per_day(5));
        // With this quota, a node would cut or refill every level.
        let mut service = Service::with_rules(seed, 3, Quota::per_second(2), &rules);
        for (plan, key, cost) in [(Some("pro"), "named", 300), (None, "assigned", 300), (None, "slow", 1)] {
            assert!((0..3).all(|node| service.cluster.decide_on(node, (PAID, plan, key), cost).allowed));
        }
        service.run(secs(1));
        service.deploy(|_, _| {});
        service.run(secs(10));
        service.deploy(|_, _| {});
        service.roll_out(&rules);
        service.assert_left(Some("pro"), "named", 100);
        service.assert_left(None, "assigned", 100);
        service.assert_left(None, "slow", 2);
    });
}

#[test]
fn switching_plans_on_any_node_gains_nothing() {
    play("switching_plans_on_any_node_gains_nothing", |seed| {
        let mut service = Service::with_rules(seed, 3, FREE, &plans());
        let mut passed = 0;
        for _ in 0..12 {
            for plan in [None, Some("pro"), Some("plus")] {
                passed += service.passing(plan, "key", 100);
            }
        }
        assert_eq!(passed, 1_000, "seed {seed}");
    });
}

#[test]
fn switching_rules_back_and_forth_gains_nothing() {
    play("switching_rules_back_and_forth_gains_nothing", |seed| {
        let pro = plans().assign("key", "pro");
        let mut service = Service::with_rules(seed, 3, FREE, &pro);
        assert_eq!(service.passing(None, "key", 900), 900);
        for _ in 0..3 {
            service.roll_out(&plans());
            assert_eq!(service.passing(None, "key", 10), 0, "seed {seed}");
            service.deploy(|cluster, node| cluster.set_rules(node, PAID, &pro));
            service.assert_left(None, "key", 100);
        }
    });
}

#[test]
fn peers_refill_at_the_rate_of_the_named_plan() {
    play("peers_refill_at_the_rate_of_the_named_plan", |seed| {
        let mut service = Service::with_rules(seed, 3, FREE, &plans());
        assert!(service.cluster.decide_on(0, (PAID, Some("fast"), "key"), 600).allowed);
        service.run(millis(30_050));
        service.assert_left(Some("fast"), "key", 300);
    });
}

#[test]
fn plans_survive_lost_datagrams_and_refunds() {
    play("plans_survive_lost_datagrams_and_refunds", |seed| {
        let mut service = Service::with_rules(seed, 4, FREE, &plans());
        service.cluster.link = Link::LAN.with_loss(0.1);
        let keys: Vec<String> = (0..50).map(|key| key.to_string()).collect();
        for (number, key) in keys.iter().enumerate() {
            for node in 0..4 {
                assert!(service.cluster.decide_on(node, (PAID, Some("pro"), key), 200).allowed);
                service.run(millis(20));
            }
            // The refund does not name the plan.
            let _state = service.cluster.on_terms(number % 4, (PAID, None, key), |terms, now| terms.refund(50, || now));
        }
        service.run(secs(8));
        keys.iter().for_each(|key| service.assert_left(Some("pro"), key, 250));
    });
}

#[test]
fn node_whose_rules_lag_catches_up() {
    play("node_whose_rules_lag_catches_up", |seed| {
        let mut service = Service::with_rules(seed, 3, FREE, &Rules::new());
        let rules = Rules::new().quota_for("key", PRO);
        (0..2).for_each(|node| service.cluster.set_rules(node, PAID, &rules));
        assert!(service.cluster.decide_on(0, (PAID, None, "key"), 900).allowed);
        service.run(secs(10));
        // The lagging node enforces its own quota, and cuts the level to that debt limit.
        let refused = service.cluster.decide_on(2, (PAID, None, "key"), 1);
        assert!(!refused.allowed && refused.reset_after <= 2 * FREE.refill_time(), "seed {seed}: {refused:?}");
        service.run(secs(10));
        service.cluster.set_rules(2, PAID, &rules);
        service.run(secs(2));
        service.assert_left(None, "key", 100);
    });
}

#[test]
fn node_whose_rules_lag_catches_up_on_a_named_plan() {
    play("node_whose_rules_lag_catches_up_on_a_named_plan", |seed| {
        let mut service = Service::with_rules(seed, 3, FREE, &Rules::new());
        service.cluster.set_rules(0, PAID, &plans());
        assert!(service.cluster.decide_on(0, (PAID, Some("pro"), "key"), 900).allowed);
        service.run(secs(10));
        assert!(!service.cluster.decide_on(2, (PAID, None, "key"), 1).allowed);
        service.run(secs(10));
        service.roll_out(&plans());
        service.run(secs(2));
        service.assert_left(Some("pro"), "key", 100);
    });
}
