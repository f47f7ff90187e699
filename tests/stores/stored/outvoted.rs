//! The window in Redis of a node whose host has a wrong wall clock.

use std::time::{Duration, UNIX_EPOCH};

use peerlimit::{Limiter, ManualClock, OnTimeout};
use peerlimit_testkit::virtual_net::{network, start_date};

use crate::redis::support::{self, Raw};

use super::{HOUR, admitted, monthly, used};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// The nodes run in real time, on a network in memory. Their dates are far from that of Redis.
#[tokio::test]
async fn outvoted_node_counts_in_the_window_of_the_cluster_and_a_local_limiter_in_its_own() {
    let server = support::start();
    let redis = support::redis_at(&server);
    let stored = |node: &Limiter| {
        let exact = node.scope("tokens", monthly(10)).exact().stored_in(&redis);
        exact.on_timeout(OnTimeout::Fail).timeout(Duration::from_secs(20)).unwrap()
    };
    let network = network();
    let machines = network.machines(&[0, 0, (20 * DAY).as_millis() as i64]).await;
    let [right, wrong] = [0, 2].map(|at| stored(&machines[at].node));
    let january = start_date() - 14 * DAY..start_date() + 17 * DAY;
    support::eventually("the vote", async || wrong.usage("ann").await.unwrap().window == Some(january.clone())).await;

    assert_eq!([admitted(&wrong, "ann", 6).await, admitted(&right, "ann", 6).await], [6, 4]);
    let wait = wrong.check("ann").await.unwrap().retry_after.unwrap();
    assert!(wait.abs_diff(17 * DAY) < HOUR, "{wait:?}");
    let [(name, millis_left)] = &Raw::connect(&server).await.expiries().await[..] else { panic!("not one key") };
    assert!(name.contains(&format!("month-{}", january.end.duration_since(UNIX_EPOCH).unwrap().as_secs())), "{name}");
    assert!(Duration::from_millis(millis_left.unsigned_abs()).abs_diff(17 * DAY + HOUR) < HOUR, "{millis_left} ms");

    let clock = ManualClock::new();
    clock.set_date(start_date() + 20 * DAY);
    assert_eq!(used(&stored(&Limiter::local_with_clock(monthly(10), clock)), "ann").await, 0);
}
