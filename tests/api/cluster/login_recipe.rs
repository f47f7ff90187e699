//! The guide's recipe for logins by user name.

use std::time::Duration;

use peerlimit::{Limiter, Quota, Rules, StaticDiscoverer};
use peerlimit_testkit::wait_async::eventually;
use tokio::task::JoinSet;

include!("login_recipe/recipe.rs");

/// Returns the guide's `logins`.
fn logins(node: &Limiter, timeout: Duration) -> Exact {
    const PAUSE: Duration = Duration::from_secs(15 * 60);
    let logins = node.scope("logins", Quota::per_sliding(5, PAUSE));
    logins.set_rules(Rules::new().lockout(PAUSE)).unwrap();
    logins.exact().on_timeout(OnTimeout::Refuse).timeout(timeout).unwrap()
}

/// Lets 40 users log in with their right passwords, and returns the different statuses.
async fn statuses(logins: &Exact) -> Vec<u16> {
    let attempt = |user: u32| {
        let logins = logins.clone();
        async move { login(&logins, &user.to_string(), async || Some(true)).await.as_u16() }
    };
    let mut statuses = (0..40).map(attempt).collect::<JoinSet<_>>().join_all().await;
    statuses.sort_unstable();
    statuses.dedup();
    statuses
}

#[test]
fn guide_has_the_tested_recipe() {
    let section = include_str!("../../../src/guide/middleware.md").split_once("### By user name").unwrap().1;
    assert_eq!(
        section.split("```").nth(1).unwrap().strip_prefix("rust\n"),
        Some(include_str!("login_recipe/recipe.rs"))
    );
}

#[tokio::test]
async fn sixth_wrong_password_gets_429() {
    let logins = logins(&Limiter::local(Quota::per_second(1)), Duration::from_millis(500));
    for status in [401, 401, 401, 401, 401, 429] {
        assert_eq!(login(&logins, "ann", async || Some(false)).await, status);
    }
}

#[tokio::test]
async fn right_password_gets_503_while_its_owner_is_down() {
    let start = async |seed: Option<&Limiter>| {
        let seeds = StaticDiscoverer::new(seed.and_then(Limiter::local_addr).map(|addr| addr.to_string()));
        let builder = Limiter::builder(Quota::per_second(1)).bind(([127, 0, 0, 1], 0).into()).discover(seeds);
        builder.suspicion_timeout(Duration::from_secs(600)).start().await.unwrap()
    };
    let first = start(None).await;
    let nodes = [start(Some(&first)).await, first];
    let patient = nodes.each_ref().map(|node| logins(node, Duration::from_secs(30)));
    eventually("both nodes see each other", || nodes.iter().all(|node| node.members().len() == 2)).await;
    assert_eq!(statuses(&patient[0]).await, [204]);

    nodes[1].simulate_crash();
    let mut failures = statuses(&logins(&nodes[0], Duration::from_millis(100))).await;
    failures.retain(|status| *status != 204);
    assert_eq!(failures, [503]);
}
