//! Customers with monthly limits of their own, compared with customers on plans of the same sizes.

use std::time::Duration;

use peerlimit::{Quota, Rules, Window};
use peerlimit_testkit::sim::{
    cluster::{Cluster, Contract},
    network::Link,
    play_seeds,
};
use rand::{RngExt as _, SeedableRng as _, rngs::Xoshiro256PlusPlus};

const CUSTOMERS: u64 = 10_000;
/// Every customer with a multiple of this number sends requests beyond the limit.
const BUSY_EVERY: usize = 250;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    Plans,
    Rules,
    Caller,
}

fn monthly(count: u64) -> Quota {
    Quota::per_calendar(count, Window::Month)
}

/// A customer's name is the limit.
fn limits() -> impl Iterator<Item = u64> {
    100..100 + CUSTOMERS
}

/// Returns the permits that three nodes admit beyond the limits of the busy customers, and the bytes that they send.
fn excess(seed: u64, source: Source) -> [u64; 2] {
    let mut cluster = Cluster::new(seed, 3, monthly(Quota::MAX_BURST), Link::LAN, |_| {});
    let busy = || limits().step_by(BUSY_EVERY);
    let rules = match source {
        Source::Plans => busy().fold(Rules::new(), |rules, n| rules.plan(n.to_string(), monthly(n))),
        Source::Rules => limits().fold(Rules::new(), |rules, n| rules.quota_for(n.to_string(), monthly(n))),
        Source::Caller => Rules::new(),
    };
    if source == Source::Caller {
        cluster.contract_of = Box::new(|_, key| Contract { limit: key.parse().ok(), ..Contract::default() });
    }
    for node in 0..3 {
        cluster.set_date(node, Duration::from_secs(1_803_859_200));
        cluster.start(node);
        cluster.set_rules(node, "", &rules);
    }
    cluster.run_for(Duration::from_secs(6));
    let (mut rng, before, mut excess) = (Xoshiro256PlusPlus::seed_from_u64(seed), cluster.traffic.bytes, 0);
    for limit in busy() {
        let (name, cost, mut admitted) = (limit.to_string(), limit / 100, 0);
        let target = ("", (source == Source::Plans).then_some(name.as_str()), name.as_str());
        // The first node then gets no more requests, so only a peer's update can make its permits urgent.
        for request in 0..150 {
            let node = if request < 15 { 0 } else { rng.random_range(1..3) };
            admitted += cost * u64::from(cluster.decide_on(node, target, cost).allowed);
            cluster.run_for(Duration::from_micros(rng.random_range(0..600)));
        }
        assert!(admitted + cost > limit, "seed {seed}, {source:?}: {admitted} of {limit}");
        excess += admitted.saturating_sub(limit);
    }
    [excess, cluster.traffic.bytes - before]
}

#[test]
fn own_limits_are_as_accurate_as_plans() {
    play_seeds("own_limits", 10, |seed, _| {
        let [plans, rules, caller] = [Source::Plans, Source::Rules, Source::Caller].map(|source| excess(seed, source));
        println!("seed {seed}: excess and bytes with plans {plans:?}, rules {rules:?}, callers {caller:?}");
        assert!(rules[0] <= plans[0] && caller[0] <= plans[0], "seed {seed}: {plans:?}, {rules:?}, {caller:?}");
    });
}
