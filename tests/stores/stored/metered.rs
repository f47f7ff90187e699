//! Metered requests in a stored scope.

use std::time::Duration;

use peerlimit::{Configured, Limiter, OnTimeout};
use peerlimit_testkit::{
    gateway::{Gateway, MAXIMUM, QUOTA, assert_count, check_endings, metering, model},
    servers::Server,
    streams::{PIECE, open, stream},
};
use tokio::task::JoinSet;

use crate::redis::support;

/// Returns a limiter without gossip, and its handle for the scope in Redis.
fn instance(server: &Server) -> (Limiter, Configured) {
    let limiter = Limiter::local_with_clock(QUOTA, super::clock());
    let exact = limiter.scope("tokens", QUOTA).exact().on_timeout(OnTimeout::Fail);
    let handle = exact.timeout(Duration::from_secs(20)).unwrap().stored_in(&support::redis_at(server));
    (limiter, handle.into())
}

#[tokio::test]
async fn each_ending_costs_what_was_delivered_in_a_stored_scope() {
    let server = support::start();
    let [(_, own), (_, peer)] = [(); 2].map(|()| instance(&server));
    check_endings(&own, &peer).await;
}

#[tokio::test]
async fn close_stores_the_tokens_of_open_streams() {
    let server = support::start();
    let [(limiter, own), (_, peer)] = [(); 2].map(|()| instance(&server));
    let gateway = Gateway::serve(model().layer(metering(own)));
    let _waiting = gateway.send("GET /0/queues", "ann").await;
    let mut streaming = gateway.send("GET /40/stalls", "bob").await;
    streaming.read_tokens(40).await;
    assert_count(&peer, "ann", MAXIMUM).await;
    limiter.close().await;
    assert_eq!([peer.usage("ann").await.unwrap().used, peer.usage("bob").await.unwrap().used], [0, 40]);
}

#[tokio::test]
async fn streams_of_two_instances_get_exactly_the_rest_in_redis_as_one_request_each() {
    let server = support::start();
    let instances = [(); 2].map(|()| instance(&server));
    assert!(instances[0].1.check_n("ann", QUOTA.burst_size() - 637).await.unwrap().allowed);
    let mut budgets = Vec::new();
    for (_, limit) in instances.iter().cycle().take(10) {
        budgets.push(open(limit, "ann").await);
    }
    let streams = JoinSet::from_iter(budgets.into_iter().map(|budget| stream(budget, u64::MAX)));
    assert_eq!(streams.join_all().await.iter().map(|ended| ended.sent).sum::<u64>(), 637);
    assert_eq!(instances[1].1.usage("ann").await.unwrap().used, QUOTA.burst_size());
    assert_eq!(instances.map(|(_, limit)| (limit.stats().allowed, limit.stats().refused)), [(6, 0), (5, 0)]);
}

#[tokio::test]
async fn stall_of_redis_delays_a_stream_that_fails_closed_and_charges_no_more() {
    let server = support::start();
    let [(_, own), (_, peer)] = [(); 2].map(|()| instance(&server));
    let hasty = own.scope().exact().on_timeout(OnTimeout::Fail).timeout(Duration::from_millis(100)).unwrap();
    let hasty = Configured::from(hasty.stored_in(&support::redis_at(&server)));
    let budget = loop {
        if let Ok((_, budget)) = hasty.meter("ann", PIECE).await {
            break budget;
        }
    };
    server.stop();
    let (spent, ()) = tokio::join!(budget.spend(120), async {
        tokio::time::sleep(Duration::from_secs(2)).await;
        server.resume();
    });
    assert_eq!(spent, Ok(()));
    drop(budget);
    assert_count(&peer, "ann", 120).await;
}
