//! Metered requests in a stored scope.

use std::time::Duration;

use peerlimit::{Configured, Limiter, OnTimeout};
use peerlimit_testkit::{
    gateway::{Gateway, MAXIMUM, QUOTA, assert_count, check_endings, metering, model},
    servers::Server,
};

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
