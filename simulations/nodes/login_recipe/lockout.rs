//! The guide's lockout for the codes of a second factor.

use peerlimit_testkit::virtual_net::ready_nodes;
use tokio::task::JoinSet;

include!("printed/lockout.rs");

/// Lets 40 users enter their right codes, and returns the different statuses.
async fn statuses(codes: &Exact) -> Vec<u16> {
    let attempt = |user: u32| {
        let codes = codes.clone();
        async move { enter(&codes, &user.to_string(), async { Some(true) }).await }
    };
    let mut statuses = (0..40).map(attempt).collect::<JoinSet<_>>().join_all().await;
    statuses.sort_unstable();
    statuses.dedup();
    statuses
}

#[tokio::test]
async fn sixth_wrong_code_gets_429_and_starts_a_ban() {
    let codes = codes(&Limiter::local(Quota::per_second(1))).unwrap();
    for status in [401, 401, 401, 401, 401, 429] {
        assert_eq!(enter(&codes, "ann", async { Some(false) }).await, status);
    }
    assert_eq!(codes.scope().peek("ann").reason(), Some(peerlimit::Reason::Banned));
}

#[tokio::test(start_paused = true)]
async fn right_code_gets_503_while_its_owner_is_down() {
    let nodes = ready_nodes::<2>(|| Limiter::builder(Quota::per_second(1))).await;
    let [codes, _] = nodes.each_ref().map(|node| codes(node).unwrap());
    assert_eq!(statuses(&codes).await, [204]);

    nodes[1].simulate_crash();
    assert_eq!(statuses(&codes).await, [204, 503], "only the users of the crashed owner fail");
}
