//! An address of a Redis Cluster leads to another server than before, or to one with an outdated view.

use std::{io::Write as _, net::TcpListener, sync::mpsc, thread, time::Duration};

use peerlimit::{RateLimiter as _, stores::redis::Redis};
use peerlimit_testkit::{log::Log, ports::free_port};

use crate::redis::{
    member::{self, Member, ON_FIRST, ON_LAST, ON_SECOND},
    support::{self, eventually},
};

use super::{MONTH, admitted, network::Network, strict, used};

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
async fn calls_leave_the_survivor_of_a_broken_cluster_for_the_new_cluster_at_the_url() {
    let (mut broken, rebuilt) = tokio::join!(member::masters(3, &[]), member::masters(3, &[]));
    let name = Network::to(&broken[0].server, Duration::ZERO);
    let handle = strict(&connect(name.url()), MONTH);
    assert_eq!(admitted(&handle, ON_FIRST, 1).await, 1);
    broken.truncate(1);
    broken[0].run("CONFIG SET cluster-node-timeout 100").await;
    eventually("the failure", async || broken[0].has("CLUSTER INFO", "cluster_state:fail").await).await;
    name.lead_to(rebuilt[0].server.addr());
    for key in [ON_FIRST, ON_SECOND, ON_LAST] {
        assert_eq!((admitted(&handle, key, 1).await, used(&handle, key).await), (1, 1));
    }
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

/// Answers one connection after a signal, with a list in which `master` has all slots. Returns when the client closes.
fn list_stale_slots(listener: &TcpListener, signal: &mpsc::Receiver<()>, (port, id): (u16, String)) {
    let (mut stream, _) = listener.accept().unwrap();
    signal.recv().unwrap();
    let mut parser = ::redis::Parser::new();
    while let Ok(command) = parser.parse_value(&stream) {
        let slots = format!("*1\r\n*3\r\n:0\r\n:16383\r\n*3\r\n$9\r\n127.0.0.1\r\n:{port}\r\n$40\r\n{id}\r\n");
        let answer = if format!("{command:?}").contains("SLOTS") { &slots } else { "+OK\r\n" };
        if stream.write_all(answer.as_bytes()).is_err() {
            return;
        }
    }
}

#[tokio::test]
async fn stale_seed_of_the_same_cluster_never_replaces_the_slots() {
    let masters = member::masters(3, &[]).await;
    let seed = Network::to(&masters[0].server, Duration::ZERO);
    let handle = strict(&connect(seed.url()), MONTH);
    assert_eq!(admitted(&handle, ON_FIRST, 1).await, 1);

    let listener = TcpListener::bind(("127.0.0.1", free_port())).unwrap();
    seed.lead_to(listener.local_addr().unwrap().to_string());
    let (answer, signal) = mpsc::channel();
    let wrong = (masters[1].port, masters[1].id.clone());
    let stale = thread::spawn(move || list_stale_slots(&listener, &signal, wrong));
    let unserved = masters[2].slot_of(ON_LAST).await;
    for master in &masters {
        master.run(&format!("CLUSTER DELSLOTS {unserved}")).await;
    }
    let _causes_refreshes = tokio::spawn(handle.peek(ON_LAST.as_bytes()));
    eventually("a question to the seed", async || seed.connections() > 1).await;
    // In a refresh, the first answer counts. So the seed answers only once another refresh has begun.
    let refreshes = async || {
        let mut sum = 0;
        for master in &masters {
            sum += master.calls("cluster|slots").await;
        }
        sum
    };
    let before = refreshes().await;
    eventually("further refreshes", async || refreshes().await > before + 3).await;
    answer.send(()).unwrap();
    eventually("the answer of the seed", async || admitted(&handle, ON_FIRST, 1).await == 1 && stale.is_finished())
        .await;
    assert_eq!(admitted(&handle, ON_FIRST, 5).await, 5);
    assert!(!masters[1].has("INFO errorstats", "MOVED").await);
}
