//! Calls that omit or change the quota which a caller has named, on every node that may hold the key.

use peerlimit::{Rules, Window, bucket::Timestamp, table::Terms};
use peerlimit_testkit::{log::Log, sim::cluster::Contract};
use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::{snapshots::with_snapshots, *};

use Handle::{Plain, Plan, With};

const PLACEHOLDER: Quota = Quota::per_second(10);
const KEYS: u64 = 100;

#[derive(Clone, Copy, Debug)]
enum Handle {
    Plain,
    Plan(&'static str),
    With(Quota),
}

#[derive(Clone, Copy, Debug)]
enum Place {
    CallingNode,
    Peer,
    AfterDeploy,
    AfterRestore,
}

const PLACES: [Place; 4] = [Place::CallingNode, Place::Peer, Place::AfterDeploy, Place::AfterRestore];

type Call = fn(&Terms<'_>, Timestamp);

const CHECK: Call = |terms, now| _ = terms.decide(1, || now);
const CHARGE: Call = |terms, now| _ = terms.charge(30, || now);
const REFUND: Call = |terms, now| _ = terms.refund(30, || now);
const LOOK: Call = |terms, now| _ = (terms.peek(1, || now), terms.used(|| now));

fn plans() -> Rules {
    Rules::new().plan("daily", DAILY).plan("fast", Quota::per_minute(600)).plan("suspended", PLACEHOLDER.refuse_all())
}

impl Service {
    fn with_plans(seed: u64, quota: Quota) -> Self {
        let mut service = Self::new(seed, 3, quota, with_snapshots);
        service.set_all_rules(&plans());
        service
    }

    fn set_all_rules(&mut self, rules: &Rules) {
        self.nodes.iter().for_each(|node| self.cluster.set_rules(*node, PAID, rules));
    }

    fn call<R>(&mut self, node: usize, handle: Handle, key: u64, work: impl FnOnce(&Terms<'_>, Timestamp) -> R) -> R {
        let (plan, quota) = match handle {
            Plain => (None, None),
            Plan(name) => (Some(name), None),
            With(quota) => (None, Some(quota)),
        };
        self.cluster.contract_of = Box::new(move |_, _| Contract { quota, ..Contract::default() });
        self.cluster.on_terms(node, (PAID, plan, &key.to_string()), work)
    }

    /// Makes a call for each key, and waits until the placeholder would have refilled them.
    fn call_all(&mut self, node: usize, handle: Handle, call: Call) {
        (0..KEYS).for_each(|key| self.call(node, handle, key, call));
        self.run(secs(15));
    }

    fn use_up(&mut self, handle: Handle) {
        self.call_all(0, handle, |terms, now| assert!(terms.decide(100, || now).allowed));
    }

    /// Returns a node at the given place. Only node 0 has named a quota.
    fn node_at(&mut self, place: Place, rules: &Rules) -> usize {
        match place {
            Place::CallingNode => return 0,
            Place::Peer => {}
            Place::AfterDeploy => self.deploy(|cluster, node| cluster.set_rules(node, PAID, rules)),
            Place::AfterRestore => {
                let snapshots = self.stop_all();
                self.restart(&snapshots.iter().map(|bytes| Some(&bytes[..])).collect::<Vec<_>>(), |_| {});
                self.set_all_rules(rules);
            }
        }
        self.nodes[1]
    }

    #[track_caller]
    fn assert_used(&mut self, handle: Handle, right: u64, case: &str) {
        for node in self.nodes.clone() {
            for key in 0..KEYS {
                let used = self.call(node, handle, key, |terms, now| terms.used(|| now).0);
                assert_eq!(used, right, "seed {}, {case}, {handle:?}: node {node}, key {key}", self.seed);
            }
        }
    }
}

/// Checks the count of keys that have used 100 permits, after a call with another handle.
fn assert_count_after(seed: u64, of_scope: Quota, handle: Handle, call: Call, right: u64) {
    for (place, named) in PLACES.into_iter().flat_map(|place| [(place, With(DAILY)), (place, Plan("daily"))]) {
        let mut service = Service::with_plans(seed, of_scope);
        service.use_up(named);
        let node = service.node_at(place, &plans());
        service.call_all(node, handle, call);
        service.assert_used(named, right, &format!("{place:?}, after {handle:?}"));
    }
}

#[test]
fn plain_corrections_keep_the_named_quota() {
    play("plain_corrections_keep_the_named_quota", |seed| {
        for of_scope in [PLACEHOLDER, Quota::per_day(5)] {
            assert_count_after(seed, of_scope, Plain, CHARGE, 130);
            assert_count_after(seed, of_scope, Plain, REFUND, 70);
        }
    });
}

#[test]
fn plain_peek_keeps_the_count() {
    play("plain_peek_keeps_the_count", |seed| assert_count_after(seed, PLACEHOLDER, Plain, LOOK, 100));
}

#[test]
fn refusing_quota_keeps_the_count() {
    play("refusing_quota_keeps_the_count", |seed| {
        let refusing = PLACEHOLDER.refuse_all();
        for (of_scope, handle) in [(PLACEHOLDER, With(refusing)), (PLACEHOLDER, Plan("suspended")), (refusing, Plain)] {
            assert_count_after(seed, of_scope, handle, CHECK, 100);
            assert_count_after(seed, of_scope, handle, CHARGE, 130);
        }
    });
}

#[test]
fn refusing_rule_keeps_the_count() {
    play("refusing_rule_keeps_the_count", |seed| {
        let rules = |quota| (0..KEYS).fold(Rules::new(), |rules, key| rules.quota_for(key.to_string(), quota));
        let suspended = rules(Quota::per_second(500).refuse_all());
        for place in PLACES {
            let mut service = Service::with_plans(seed, PLACEHOLDER);
            service.set_all_rules(&rules(DAILY));
            service.use_up(Plain);
            service.set_all_rules(&suspended);
            let node = service.node_at(place, &suspended);
            service.call_all(node, Plain, CHECK);
            service.set_all_rules(&rules(DAILY));
            service.assert_used(Plain, 100, &format!("{place:?}"));
        }
    });
}

#[test]
fn charge_that_overtakes_its_request_keeps_the_count() {
    play("charge_that_overtakes_its_request_keeps_the_count", |seed| {
        let mut service = Service::with_plans(seed, Quota::per_hour(100).refuse_all());
        (0..KEYS).for_each(|key| service.call(0, With(DAILY), key, CHECK));
        service.call_all(1, Plain, CHARGE);
        service.run(secs(100));
        service.assert_used(With(DAILY), 31, "in a scope that refuses all");
    });
}

/// Returns how many nodes warn of alternating quotas.
fn warnings(seed: u64, script: impl FnOnce(&mut Service)) -> usize {
    let log = Log::default();
    let _guard = log.capture_thread();
    script(&mut Service::with_plans(seed, PLACEHOLDER));
    log.take().matches("keeps alternating").count()
}

#[test]
fn plain_request_between_named_ones_warns() {
    play("plain_request_between_named_ones_warns", |seed| {
        for (place, named) in PLACES.into_iter().flat_map(|place| [(place, With(DAILY)), (place, Plan("daily"))]) {
            let warned = warnings(seed, |service| {
                service.call_all(0, named, CHECK);
                let node = service.node_at(place, &plans());
                service.call_all(node, Plain, CHECK);
                // The full buckets are evicted meanwhile.
                service.run(secs(60));
                service.nodes.clone().into_iter().for_each(|node| service.call_all(node, named, CHECK));
            });
            assert_eq!(warned, 3, "seed {seed}, {place:?}, {named:?}");
        }
    });
}

#[test]
fn two_routes_with_two_quotas_warn() {
    play("two_routes_with_two_quotas_warn", |seed| {
        for place in PLACES {
            let warned = warnings(seed, |service| {
                service.call_all(0, With(Quota::per_hour(5)), CHECK);
                let node = service.node_at(place, &plans());
                for _ in 0..10 {
                    service.call_all(node, With(Quota::per_hour(5)), CHECK);
                    service.call_all(node, With(Quota::per_minute(100)), CHECK);
                    service.run(secs(120));
                }
            });
            assert_eq!(warned, 1, "seed {seed}, {place:?}");
        }
    });
}

#[test]
fn busy_key_changes_its_quota_without_a_warning() {
    play("busy_key_changes_its_quota_without_a_warning", |seed| {
        let [small, large] = [10_000, 20_000].map(|count| With(Quota::per_day(count)));
        let (daily, fast) = (Plan("daily"), Plan("fast"));
        for handles in [[Plain, small, large, small], [daily, fast, daily, fast], [Plain, fast, Plain, fast]] {
            let warned = warnings(seed, |service| {
                // The nodes learn of each change two seconds apart.
                for tick in 0..300_usize {
                    let node = tick % 3;
                    service.call(node, handles[(tick.saturating_sub(10 * node) / 60).min(3)], 0, CHECK);
                    service.run(millis(200));
                }
                (0..3).for_each(|node| service.call_all(node, Plain, CHECK));
            });
            assert_eq!(warned, 0, "seed {seed}, {handles:?}");
        }
    });
}

#[test]
fn peeks_change_no_later_decision() {
    let monthly = Quota::per_calendar(300, Window::Month);
    let named = [DAILY, Quota::per_minute(50), Quota::per_hour(5), monthly, PLACEHOLDER.refuse_all()].map(With);
    let handles = [&[Plain, Plain, Plan("daily"), Plan("fast"), Plan("suspended")], &named[..]].concat();
    let decisions = |seed: u64, look: Call| {
        let of_scope = [PLACEHOLDER, Quota::per_day(5), monthly, PLACEHOLDER.refuse_all()][seed as usize % 4];
        let (mut service, mut rng) = (Service::with_plans(seed, of_scope), StdRng::seed_from_u64(seed));
        let mut decisions = Vec::new();
        for step in 0..1_500 {
            if step % 500 == 499 {
                service.node_at(PLACES[rng.random_range(0..4)], &plans());
            }
            let (rank, key, permits) = (rng.random_range(0..3), rng.random_range(0..20), rng.random_range(1..60));
            // One node names no quota, so it treats those of the others as a peer's.
            let (node, handle) = (service.nodes[rank], handles[rng.random_range(0..if rank == 2 { 5 } else { 10 })]);
            match rng.random_range(0..10) {
                0..3 => decisions.push(service.call(node, handle, key, |terms, now| terms.decide(permits, || now))),
                3 => service.call(node, handle, key, if permits % 2 == 0 { CHARGE } else { REFUND }),
                4 => service.run(millis(10 * permits)),
                _ => service.call(node, handle, key, look),
            }
        }
        decisions
    };
    play_seeds("peeks_change_no_later_decision", 40, |seed, _| {
        for (step, (with, without)) in decisions(seed, LOOK).into_iter().zip(decisions(seed, |_, _| {})).enumerate() {
            assert_eq!(with, without, "seed {seed}, decision {step}");
        }
    });
}
