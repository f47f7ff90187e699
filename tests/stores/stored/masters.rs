//! One master of a cluster fails, while the others answer.

use std::time::Duration;

use peerlimit::{Exact, OnTimeout, Quota, RateLimiter as _, stores::redis::Redis};
use peerlimit_testkit::servers::Server;
use tokio::{task::JoinSet, time::sleep};

use crate::redis::{cluster, support};

use super::{admitted, is_waiting, network::cluster_behind_a_network, skip, stored, used};

const PATIENCE: Duration = Duration::from_secs(20);
/// Longer than the first cool-off of a breaker, and than the pause between two probes of a failed master.
const COOL_OFF: Duration = Duration::from_millis(600);
/// The slots of these keys belong to the second and to the last of three masters.
const ON_SECOND: &str = "ann";
const ON_LAST: &str = "bob";

/// Lets five calls for a key time out, which opens the breaker.
async fn time_out(handle: &Exact, key: &str) {
    let callers: JoinSet<_> = (0..5).map(|_| handle.peek(key.as_bytes())).collect();
    callers.join_all().await;
}

/// Returns how many of 20 concurrent calls ask Redis. It drops them, so that their answers close no breaker.
fn asking(handle: &Exact, key: &str) -> usize {
    let mut calls: Vec<_> = (0..20).map(|_| handle.peek(key.as_bytes())).collect();
    calls.iter_mut().map(|call| usize::from(is_waiting(call))).sum()
}

/// Freezes the last master until a scope skips Redis. Returns that scope, and a neighbour that fails closed.
async fn with_frozen_master() -> (Vec<Server>, Exact, Exact) {
    let servers = cluster::start_with(&["--cluster-node-timeout", "600000"]).await;
    let redis = cluster::connect(&servers);
    let quiet = stored(&redis, Quota::per_day(10)).timeout(PATIENCE).unwrap();
    let neighbour = quiet.clone().on_timeout(OnTimeout::Fail);
    assert_eq!((admitted(&neighbour, ON_SECOND, 1).await, admitted(&neighbour, ON_LAST, 10).await), (1, 10));
    for (server, key) in [(&servers[1], ON_SECOND), (&servers[2], ON_LAST)] {
        assert!(support::Raw::connect(server).await.ask::<Vec<String>>("KEYS *").await.concat().contains(key));
    }
    servers[2].stop();
    tokio::time::pause();
    time_out(&quiet, ON_LAST).await;
    tokio::time::resume();
    sleep(COOL_OFF).await;
    (servers, quiet, neighbour)
}

#[tokio::test]
async fn answers_of_other_masters_end_no_outage() {
    let (_servers, quiet, neighbour) = with_frozen_master().await;
    assert_eq!(used(&neighbour, ON_SECOND).await, 1);
    assert_eq!(asking(&quiet, ON_LAST), 1);
}

#[tokio::test]
async fn answer_of_the_failed_master_ends_the_outage_of_a_quiet_scope() {
    let (servers, quiet, _) = with_frozen_master().await;
    // The stall outlasts the first probe.
    skip(PATIENCE).await;
    servers[2].resume();
    support::eventually("the end of the outage", async || asking(&quiet, ON_LAST) == 20).await;
    assert_eq!(admitted(&quiet, ON_LAST, 5).await, 0);
}

#[tokio::test]
async fn restarted_master_is_probed_although_no_call_reconnects() {
    let mut server = cluster::start_one(&["--cluster-announce-ip", "127.0.0.1"]);
    cluster::assign_all_slots(&mut support::Raw::connect(&server).await).await;
    let redis = Redis::cluster([support::url(&server)]).timeout(Duration::from_millis(100)).build().unwrap();
    let quiet = stored(&redis, Quota::per_day(10)).timeout(PATIENCE).unwrap();
    assert_eq!(used(&quiet, "ann").await, 0);
    server.kill();
    assert!(quiet.clone().on_timeout(OnTimeout::Fail).peek(b"ann").await.is_err());
    // A connection that has failed for over a second is given up, at the next failure.
    sleep(2 * COOL_OFF).await;
    time_out(&quiet, "ann").await;
    server.restart();
    let mut raw = support::Raw::connect(&server).await;
    support::eventually("a probe", async || raw.has("INFO commandstats", "cmdstat_pttl").await).await;
    support::eventually("the end of the outage", async || asking(&quiet, "ann") == 20).await;
}

#[tokio::test]
async fn late_answers_of_the_failed_master_end_no_outage() {
    let (_server, network, redis) = cluster_behind_a_network().await;
    let handle = stored(&redis, Quota::per_day(10));
    assert_eq!(used(&handle, "ann").await, 0);
    let hasty = handle.timeout(Duration::from_millis(10)).unwrap();
    network.set_round_trip(Duration::from_secs(1));
    time_out(&hasty, "ann").await;
    sleep(3 * COOL_OFF).await;
    assert!(asking(&hasty, "ann") < 20);
}
