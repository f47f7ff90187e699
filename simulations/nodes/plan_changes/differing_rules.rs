//! Nodes whose rules differ. The call chooses a key's quota, and the versions of cells order the changes.

use peerlimit::{Builder, Clock, Limiter, Quota, Rules, Scope};
use peerlimit_testkit::{
    shop::Mode,
    virtual_net::{Network, TIMEOUT, network, start_date},
};
use tokio::time::sleep;

use super::SECOND;

fn builder() -> Builder {
    Limiter::builder(Quota::per_second(100))
}

fn keys() -> impl Iterator<Item = String> {
    (0..40).map(|key| key.to_string())
}

fn quota_for_each_key(quota: Quota) -> Rules {
    keys().fold(Rules::new(), |rules, key| rules.quota_for(key, quota))
}

/// Returns a scope that allows 100 a day, and has these rules.
fn scope(node: &Limiter, rules: &Rules) -> Scope {
    let scope = node.scope("api", Quota::per_day(100));
    scope.set_rules(rules.clone()).unwrap();
    scope
}

async fn join(network: &Network, peer: &Limiter) -> Limiter {
    let (node, _) = network.start(builder().discover(Vec::from_iter(peer.local_addr()))).await;
    node.wait_for_counts().await;
    node
}

fn least_used(scope: &Scope) -> u64 {
    keys().map(|key| scope.usage(key).used).min().unwrap()
}

#[tokio::test(start_paused = true)]
async fn refusal_under_a_faster_plan_during_a_cut_drains_no_later_count() {
    let network = network();
    let (nodes, processes) = network.settled_cluster::<3>(builder).await;
    let rules = Rules::new().plan("day", Quota::per_day(1_000)).plan("fast", Quota::per_second(100));
    let under = |plan, node: usize| scope(&nodes[node], &rules).plan(plan).unwrap();
    let day = [0, 1, 2].map(|node| under("day", node));
    assert!(keys().all(|key| day[0].check_n(key, 600).allowed));
    sleep(SECOND).await;
    network.partition(&[&processes[2]]);
    assert!(keys().all(|key| !under("fast", 2).allow(key)));
    sleep(2 * SECOND).await;
    assert!(keys().all(|key| day[0].check_n(key, 400).allowed));
    sleep(2 * SECOND).await;
    network.heal();
    sleep(30 * SECOND).await;
    assert_eq!([least_used(&day[0]), least_used(&day[1])], [1_000; 2]);
}

#[tokio::test(start_paused = true)]
async fn canary_with_a_smaller_quota_for_a_key_refuses_no_request() {
    for mode in [Mode::Exact, Mode::MostlyLocal, Mode::FailClosed] {
        let network = network();
        let (nodes, _) = network.settled_cluster::<3>(builder).await;
        let limit = |node, permits| mode.limit(&scope(node, &quota_for_each_key(Quota::per_day(permits))), TIMEOUT);
        let limits = nodes.each_ref().map(|node| limit(node, 60));
        let admits_all = async |cost| {
            for (key, limit) in keys().zip(limits.iter().cycle()) {
                assert!(limit.check_n(&key, cost).await.unwrap().allowed, "{mode:?}, key {key}");
            }
        };
        admits_all(40).await;
        let canary = join(&network, &nodes[0]).await;
        let _idle = limit(&canary, 40);
        sleep(60 * SECOND).await;
        admits_all(20).await;
        for (key, limit) in keys().zip(limits.iter().cycle()) {
            assert!(!limit.check(&key).await.unwrap().allowed, "{mode:?}, key {key}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn deploy_that_serves_before_its_rules_load_keeps_the_counts() {
    let (network, rules) = (network(), quota_for_each_key(Quota::per_day(10_000)));
    let mut nodes = Vec::from(network.settled_cluster::<3>(builder).await.0);
    let scopes = Vec::from_iter(nodes.iter().map(|node| scope(node, &rules)));
    assert!(keys().all(|key| scopes[0].check_n(key, 5_000).allowed));
    sleep(2 * SECOND).await;
    for _ in 0..3 {
        let node = join(&network, &nodes[0]).await;
        assert!(keys().all(|key| !scope(&node, &Rules::new()).allow(key)));
        nodes.push(node);
        nodes.remove(0).close().await;
        sleep(3 * SECOND).await;
    }
    let scopes = Vec::from_iter(nodes.iter().map(|node| scope(node, &rules)));
    sleep(20 * SECOND).await;
    // A permit returns every nine seconds.
    assert!(scopes.iter().all(|scope| least_used(scope) >= 4_995));
}

#[tokio::test(start_paused = true)]
async fn restart_that_serves_before_its_rules_load_keeps_the_counts() {
    let rules = quota_for_each_key(Quota::per_day(10_000));
    let start = |builder: Builder| builder.start_local_with_clock(Clock::tokio(start_date())).unwrap();
    let old = start(builder());
    assert!(keys().all(|key| scope(&old, &rules).check_n(key, 5_000).allowed));
    let new = start(builder().restore(old.snapshot()));
    assert!(keys().all(|key| !scope(&new, &Rules::new()).allow(key)));
    assert_eq!(least_used(&scope(&new, &rules)), 5_000);
}

#[tokio::test(start_paused = true)]
async fn upgrade_applies_on_nodes_that_lack_the_former_plan() {
    let (nodes, _) = network().settled_cluster::<4>(builder).await;
    let new = Rules::new().plan("fast", Quota::per_second(50));
    let both = new.clone().plan("trial", Quota::per_day(1_000));
    let scopes = [0, 1, 2, 3].map(|node| scope(&nodes[node], if node == 0 { &both } else { &new }));
    assert!(keys().all(|key| scopes[0].plan("trial").unwrap().check_n(key, 999).allowed));
    sleep(2 * SECOND).await;
    for (turn, scope) in scopes.iter().cycle().take(25).enumerate() {
        let refusals = keys().filter(|key| !scope.plan("fast").unwrap().allow(key)).count();
        // The new plan refills the trial's permits in 20 seconds.
        assert!(refusals == 0 || turn <= 10, "{refusals} refusals in turn {turn}");
        sleep(2 * SECOND).await;
    }
}
