//! The guide's recipe for logins by user name.

use std::time::Duration;

use peerlimit::{Limiter, Quota, Rules};
use peerlimit_testkit::virtual_net::{TIMEOUT, ready_nodes};
use tokio::task::JoinSet;

include!("login_recipe/recipe.rs");

/// Returns the guide's `logins`.
fn logins(node: &Limiter) -> Exact {
    const PAUSE: Duration = Duration::from_secs(15 * 60);
    let logins = node.scope("logins", Quota::per_sliding(5, PAUSE));
    logins.set_rules(Rules::new().lockout(PAUSE)).unwrap();
    logins.exact().on_timeout(OnTimeout::Refuse).timeout(TIMEOUT).unwrap()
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
    let section = include_str!("../../../src/guide/logins.md").split_once("## By user name").unwrap().1;
    assert_eq!(
        section.split("```").nth(1).unwrap().strip_prefix("rust\n"),
        Some(include_str!("login_recipe/recipe.rs"))
    );
}

#[tokio::test]
async fn sixth_wrong_password_gets_429() {
    let logins = logins(&Limiter::local(Quota::per_second(1)));
    for status in [401, 401, 401, 401, 401, 429] {
        assert_eq!(login(&logins, "ann", async || Some(false)).await, status);
    }
}

#[tokio::test(start_paused = true)]
async fn right_password_gets_503_while_its_owner_is_down() {
    let nodes = ready_nodes::<2>(|| Limiter::builder(Quota::per_second(1))).await;
    let [logins, _] = nodes.each_ref().map(logins);
    assert_eq!(statuses(&logins).await, [204]);

    nodes[1].simulate_crash();
    assert_eq!(statuses(&logins).await, [204, 503], "only the users of the crashed owner fail");
}
