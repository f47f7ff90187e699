//! An address of a Redis Cluster leads to another server than before, or to none.

mod logins;
mod seeds;

use std::{net::TcpListener, time::Duration};

use peerlimit::{RateLimiter as _, stores::redis::Redis};
use peerlimit_testkit::log::Log;

use crate::redis::{
    member::{self, Member, ON_FIRST, ON_LAST},
    support::{self, eventually},
};

use super::{MONTH, admitted, network::Network, skip, strict, used};

fn connect(url: String) -> Redis {
    support::with_long_timeouts(Redis::cluster([url])).build().unwrap()
}

/// Gives the first master a replica. Both announce the address of a network, as if they had the same host name.
async fn with_shared_address(masters: &[Member]) -> (Network, Member) {
    let network = Network::to(&masters[0].server, Duration::ZERO);
    let replica = Member::start(&[]).await;
    for member in [&masters[0], &replica] {
        member.run(&format!("CONFIG SET cluster-announce-port {}", network.port)).await;
    }
    replica.replicate(&masters[0], masters).await;
    (network, replica)
}

/// ElastiCache replaces a node in this way. The former master then answers `MOVED`, with its own address.
#[tokio::test]
async fn calls_reach_a_successor_that_inherits_the_address() {
    let masters = member::masters(1, &[]).await;
    let (network, successor) = with_shared_address(&masters).await;
    let handle = strict(&connect(network.url()), MONTH);
    assert_eq!(admitted(&handle, ON_FIRST, 1).await, 1);
    network.lead_to(successor.server.addr());
    successor.promote("").await;
    assert_eq!((admitted(&handle, ON_FIRST, 1).await, used(&handle, ON_FIRST).await), (1, 2));
}

#[tokio::test]
async fn calls_leave_a_former_master_that_has_left_the_cluster() {
    let masters = member::masters(3, &[]).await;
    let (network, successor) = with_shared_address(&masters).await;
    let handle = strict(&connect(masters[2].url()), MONTH);
    assert_eq!(admitted(&handle, ON_FIRST, 1).await, 1);
    network.lead_to(successor.server.addr());
    successor.promote("").await;
    member::agree(masters.iter().chain([&successor])).await;
    masters[0].leave(&masters[1..]).await;
    assert_eq!((admitted(&handle, ON_FIRST, 1).await, used(&handle, ON_FIRST).await), (1, 2));
}

#[tokio::test]
async fn failed_redial_keeps_the_connection() {
    let log = Log::default();
    let _capture = log.capture_thread();
    let master = &member::masters(1, &[]).await[0];
    let handle = strict(&connect(master.url()), MONTH);
    assert_eq!(admitted(&handle, ON_FIRST, 1).await, 1);
    master.run("CONFIG SET maxclients 1").await;
    master.run(&format!("CLUSTER DELSLOTS {}", master.slot_of(ON_LAST).await)).await;
    let _gets_clusterdown = tokio::spawn(handle.peek(ON_LAST.as_bytes()));
    eventually("the redial", async || log.text().contains("could not connect to a server of the Redis cluster")).await;
    assert_eq!(admitted(&handle, ON_FIRST, 1).await, 1);
}

/// Lets a master announce the address of a network, and waits until all `members` list that address.
async fn behind_a_network(master: &Member, members: &[Member]) -> Network {
    let network = Network::to(&master.server, Duration::ZERO);
    master.announce(network.port, members).await;
    network
}

#[tokio::test]
async fn server_of_another_cluster_at_the_address_of_a_master_never_replaces_the_slots() {
    let (own, foreign) = tokio::join!(member::masters(3, &[]), member::masters(3, &[]));
    let network = behind_a_network(&own[0], &own).await;
    let handle = strict(&connect(own[2].url()), MONTH);
    assert_eq!(admitted(&handle, ON_LAST, 1).await, 1);
    network.lead_to(foreign[1].server.addr());
    network.cut();
    foreign[1].run("CONFIG RESETSTAT").await;
    eventually("three lists of the other cluster", async || {
        // The foreign server redirects this call. That starts a refresh, and the refreshes ask the servers in turn.
        used(&handle, ON_FIRST).await;
        assert_eq!(used(&handle, ON_LAST).await, 1);
        foreign[1].calls("cluster|slots").await >= 3
    })
    .await;
}

/// Lets all running attempts to connect time out.
async fn outlast_the_attempts() {
    skip(Duration::from_secs(11)).await;
    tokio::time::sleep(Duration::from_millis(1)).await;
}

#[tokio::test]
async fn one_warning_names_a_silent_address_that_the_cluster_announces() {
    let log = Log::default();
    let _capture = log.capture_thread();
    let masters = member::masters(1, &[]).await;
    let network = behind_a_network(&masters[0], &masters).await;
    masters[0].run("CONFIG SET requirepass hush").await;
    network.hold_answers();
    let handle = strict(&connect(format!("redis://:hush@{}/", masters[0].server.addr())), MONTH);
    let address = format!("server=127.0.0.1:{}", network.port);
    let lines = |level| log.text().lines().filter(|line| line.contains(level) && line.contains(&address)).count();

    let waiting = tokio::spawn(handle.peek(ON_FIRST.as_bytes()));
    eventually("the warning", async || lines("WARN") > 0).await;
    waiting.abort();
    outlast_the_attempts().await;
    network.release_answers();
    assert_eq!(admitted(&handle, ON_FIRST, 1).await, 1);
    assert_eq!((lines("WARN"), lines("INFO")), (1, 1), "{}", log.text());
    assert!(!log.text().contains("hush"), "{}", log.text());
}

#[tokio::test]
async fn silent_attempt_beside_a_connection_causes_no_warning() {
    let log = Log::default();
    let _capture = log.capture_thread();
    let masters = member::masters(1, &[]).await;
    let network = behind_a_network(&masters[0], &masters).await;
    let handle = strict(&connect(masters[0].url()), MONTH);
    assert_eq!(admitted(&handle, ON_FIRST, 1).await, 1);
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    network.lead_to(silent.local_addr().unwrap().to_string());
    let connections = network.connections();
    masters[0].run(&format!("CLUSTER DELSLOTS {}", masters[0].slot_of(ON_LAST).await)).await;
    let gets_clusterdown = tokio::spawn(handle.peek(ON_LAST.as_bytes()));
    eventually("the redial", async || network.connections() > connections).await;
    gets_clusterdown.abort();
    outlast_the_attempts().await;
    assert_eq!(admitted(&handle, ON_FIRST, 1).await, 1);
    assert!(!log.text().contains("could not connect"), "{}", log.text());
}
