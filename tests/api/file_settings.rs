//! What a file sets applies by each way to start a limiter, and by each call that can ask an owner.

use std::time::Duration;

use peerlimit::{
    Configured, Limiter, ManualClock, OnTimeout, OwnerTimeout, Quota, Reason, Scope, Wait, WaitError,
    config::{Config, ConfigError},
};
use peerlimit_testkit::virtual_net::{DELIVERY_TIME, Network, Process, network};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test]
async fn each_start_applies_the_rules_of_the_file() {
    let file = "bind = '127.0.0.1:0'\nquota = '10/d'\nblock = ['ann']\nquotas.bob = '7/d'\n\
                scopes.soft = { quota = '1/d', shadow = true, exact = true }\nin_flight.jobs = 3";
    let builder = || Config::from_toml(file).unwrap().into_builder().unwrap();
    for (start, limiter) in [
        ("local", builder().start_local().unwrap()),
        ("with a clock", builder().start_local_with_clock(ManualClock::new()).unwrap()),
        ("on the runtime", builder().start().await.unwrap()),
        ("on a thread", builder().start_on_thread().unwrap()),
    ] {
        assert_eq!((limiter.allow("ann"), limiter.check("bob").limit), (false, 7), "{start}");
        let soft = limiter.configured("soft").unwrap();
        assert!(soft.is_exact() && soft.scope().is_shadow(), "{start}");
        assert_eq!(limiter.existing_in_flight("jobs").unwrap().limit(), 3, "{start}");
        // A reload knows what the start has set.
        limiter.apply(&Config::from_toml("quota = '10/d'").unwrap()).unwrap();
        assert!(limiter.allow("ann") && !soft.is_exact(), "{start}");
        limiter.close().await;
    }
}

#[tokio::test]
async fn start_fails_if_the_plans_of_a_file_have_no_room() {
    let plans = |scope| (0..2_000).map(move |plan| format!("scopes.{scope}.plans.p{plan} = '1/d'\n"));
    let file = String::from_iter(["a", "b", "c"].into_iter().flat_map(plans));
    let config = Config::from_toml(&format!("bind = '127.0.0.1:0'\n{file}")).unwrap();
    let error = config.clone().into_builder().unwrap().start_local().unwrap_err().to_string();
    assert!(error.contains("a limiter has at most"), "{error}");
    assert!(matches!(config.start().await, Err(ConfigError::Rules(_))));
}

async fn cluster(network: &Network, file: &str) -> ([Limiter; 3], [Process; 3]) {
    let config = Config::from_toml(file).unwrap();
    let cluster = network.cluster(|| Limiter::builder(Quota::REFUSE_ALL)).await;
    cluster.0.iter().for_each(|node| node.apply(&config).unwrap());
    sleep(4 * SECOND).await;
    cluster
}

/// Makes the calls at once, each on the next node. Returns how many pass.
async fn burst<F>(nodes: &[Limiter], calls: usize, call: impl Fn(Limiter) -> F) -> usize
where
    F: Future<Output = Result<(), WaitError>> + Send + 'static,
{
    let calls: JoinSet<_> = nodes.iter().cycle().take(calls).cloned().map(call).collect();
    calls.join_all().await.into_iter().filter(Result::is_ok).count()
}

#[tokio::test(start_paused = true)]
async fn waits_ask_the_owners_that_the_file_names() {
    let file = "[scopes]\n\
                exact = { quota = '12 per calendar year', exact = true }\n\
                wide = { quota = '20 per calendar year', exact = { on_timeout = 'refuse' } }\n\
                approximate = '1000 per calendar year'";
    let lists: [&[&str]; 5] =
        [&[], &["exact"], &["approximate", "exact"], &["exact", "approximate"], &["wide", "exact", "approximate"]];
    for (names, wait) in lists.into_iter().flat_map(|names| [(names, Duration::ZERO), (names, 2 * SECOND)]) {
        let network = network();
        let (nodes, _hosts) = cluster(&network, file).await;
        let passed = burst(&nodes, 30, move |node| async move {
            let scopes = Vec::from_iter(names.iter().map(|name| node.existing_scope(name).unwrap()));
            if scopes.is_empty() {
                return node.existing_scope("exact").unwrap().until_ready_n("ann", 1, wait).await;
            }
            node.until_all_ready(&Vec::from_iter(scopes.iter().map(|scope| (scope, "ann", 1))), wait).await
        });
        assert_eq!(passed.await, 12, "{names:?} within {wait:?}");
        sleep(SECOND).await;
        for name in names {
            assert_eq!(nodes[0].existing_scope(name).unwrap().usage("ann").used, 12, "{name} of {names:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn wait_for_a_spent_approximate_limit_holds_no_permits_of_an_exact_one() {
    let network = network();
    let (nodes, _hosts) = cluster(&network, "[scopes]\nexact = { quota = '9/d', exact = true }\nslow = '1/m'").await;
    let [exact, slow] = ["exact", "slow"].map(|name| nodes[0].existing_scope(name).unwrap());
    for _ in 0..3 {
        nodes[0].until_all_ready(&[(&exact, "ann", 1), (&slow, "ann", 1)], Wait::FOREVER).await.unwrap();
    }
    sleep(DELIVERY_TIME).await;
    assert_eq!((exact.usage("ann").used, exact.stats().allowed), (3, 3));
}

#[tokio::test(start_paused = true)]
async fn wait_that_names_an_exact_key_twice_is_impossible_above_its_burst() {
    let network = network();
    let (nodes, _hosts) = cluster(&network, "quota = '12/d'\nexact = true").await;
    let twice = |cost| [(nodes[0].default_scope(), "ann", cost); 2];
    let waited = timeout(10 * SECOND, nodes[0].until_all_ready(&twice(8), Wait::FOREVER)).await;
    assert_eq!(waited, Ok(Err(WaitError::Impossible { cost: 8, limit: 12 })));
    assert_eq!(nodes[0].until_all_ready(&twice(6), Duration::ZERO).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn wait_of_a_scope_fails_at_a_timeout_if_the_file_says_so() {
    let network = network();
    let (nodes, hosts) = cluster(&network, "quota = '10/d'\nexact.on_timeout = 'fail'").await;
    network.partition(&[&hosts[0]]);
    let limits = [(nodes[0].default_scope(), "bob", 1)];
    let waits = tokio::join!(nodes[0].until_ready_n("ann", 1, SECOND), nodes[0].until_all_ready(&limits, SECOND));
    assert!(matches!(waits, (Err(WaitError::OwnerTimeout(_)), Err(WaitError::OwnerTimeout(_)))), "{waits:?}");
}

#[tokio::test(start_paused = true)]
async fn exact_callers_without_waiting_time_get_the_free_permits() {
    let network = network();
    let (nodes, _hosts) = cluster(&network, "quota = '12 per calendar year'").await;
    let ask = async |node: Limiter| node.default_scope().exact().until_ready_n("ann", 1, Duration::ZERO).await;
    assert_eq!([burst(&nodes, 9, ask).await, burst(&nodes, 9, ask).await], [9, 3]);
}

#[tokio::test(start_paused = true)]
async fn exact_handle_takes_what_the_program_leaves_open_from_the_file() {
    let network = network();
    let (nodes, _hosts) = cluster(&network, "quota = '10/d'").await;
    let scope: &Scope = nodes[0].default_scope();
    let open = scope.exact();
    let [converted, mostly_local] = [open.clone(), open.clone().mostly_local()].map(Configured::from);
    let deciding = open.clone().on_timeout(OnTimeout::Decide);
    let hasty = open.clone().timeout(SECOND / 20).unwrap();
    // A closed node has no owners, so each answer shows the policy.
    nodes[0].close().await;
    let load =
        |exact| nodes[0].apply(&Config::from_toml(&format!("quota = '10/d'\nexact = {exact}")).unwrap()).unwrap();
    load("{ on_timeout = 'refuse' }");
    for answer in [open.check("ann").await, converted.check("ann").await, mostly_local.check("ann").await] {
        assert_eq!(answer.unwrap().reason(), Some(Reason::OwnerTimeout));
    }
    assert!(deciding.check("ann").await.unwrap().allowed);
    load("{ on_timeout = 'fail', timeout = '2s' }");
    assert_eq!(open.check("ann").await, Err(OwnerTimeout { timeout: 2 * SECOND }));
    assert_eq!(hasty.check("ann").await, Err(OwnerTimeout { timeout: SECOND / 20 }));
    load("false");
    assert!(open.check("ann").await.unwrap().allowed);
}
