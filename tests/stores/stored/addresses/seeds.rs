//! The URL of a Redis Cluster leads to a server whose list of slots differs from the node's list.

use std::{
    io::Write as _,
    net::{TcpListener, TcpStream},
    sync::mpsc,
    thread,
    time::Duration,
};

use peerlimit::{RateLimiter as _, stores::redis::Redis};
use peerlimit_testkit::{log::Log, ports::free_port};

use crate::{
    redis::{
        member::{self, Member, ON_FIRST, ON_LAST, ON_SECOND},
        support::eventually,
    },
    stored::{MONTH, admitted, network::Network, strict, used},
};

use super::{behind_a_network, connect};

/// Returns the levels of the log lines which report that the list of `seed` has replaced one with other servers.
fn switches(log: &Log, seed: &Network) -> Vec<String> {
    let (text, seed) = (log.text(), format!("seed=127.0.0.1:{}", seed.port));
    let lines = text.lines().filter(|line| line.contains(&seed));
    lines.map(|line| line.split_whitespace().nth(1).unwrap().to_owned()).collect()
}

/// Returns an answer to `CLUSTER SLOTS`, with the first and the last slot, the port and the id of each master.
fn slot_list(masters: &[(u16, u16, u16, &str)]) -> String {
    let ranges = masters.iter().map(|(first, last, port, id)| {
        format!("*3\r\n:{first}\r\n:{last}\r\n*3\r\n$9\r\n127.0.0.1\r\n:{port}\r\n$40\r\n{id}\r\n")
    });
    format!("*{}\r\n{}", masters.len(), ranges.collect::<String>())
}

/// Answers like a master that has lost its peers, until the client closes the connection.
fn answer_as_lost_master(mut stream: TcpStream, slots: &str) {
    let mut parser = ::redis::Parser::new();
    while let Ok(command) = parser.parse_value(&stream) {
        let answer = match format!("{command:?}") {
            command if command.contains("SLOTS") => slots,
            command if command.contains("peerlimit:") => "-CLUSTERDOWN The cluster is down\r\n",
            _ => "+OK\r\n",
        };
        if stream.write_all(answer.as_bytes()).is_err() {
            return;
        }
    }
}

/// Starts a master that has lost its peers, and returns its address.
fn start_lost_master(slots: String) -> String {
    let listener = TcpListener::bind(("127.0.0.1", free_port())).unwrap();
    let address = listener.local_addr().unwrap().to_string();
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let slots = slots.clone();
            thread::spawn(move || answer_as_lost_master(stream, &slots));
        }
    });
    address
}

/// Takes the slot of [`ON_LAST`] from the masters. A call for that key then causes refreshes until its timeout.
async fn remove_one_slot(masters: &[Member]) {
    let slot = masters[0].slot_of(ON_LAST).await;
    for master in masters {
        master.run(&format!("CLUSTER DELSLOTS {slot}")).await;
    }
}

/// Returns how often the masters have listed their slots.
async fn refreshes(masters: &[Member]) -> u64 {
    let mut sum = 0;
    for master in masters {
        sum += master.calls("cluster|slots").await;
    }
    sum
}

#[tokio::test]
async fn calls_leave_a_master_that_has_lost_its_peers() {
    let log = Log::default();
    let _capture = log.capture_thread();
    let masters = member::masters(2, &[]).await;
    let (first, peer) = (behind_a_network(&masters[0], &masters).await, behind_a_network(&masters[1], &masters).await);
    let name = Network::to(&masters[1].server, Duration::ZERO);
    let handle = strict(&connect(name.url()), MONTH);
    assert_eq!(admitted(&handle, ON_FIRST, 1).await + admitted(&handle, ON_LAST, 1).await, 2);

    let old = slot_list(&[(0, 8_191, first.port, &masters[0].id), (8_192, 16_383, peer.port, &masters[1].id)]);
    first.lead_to(start_lost_master(old));
    first.cut();
    drop(peer);
    for master in &masters {
        master.announce(master.port, &masters).await;
    }
    for key in [ON_FIRST, ON_LAST] {
        assert_eq!((admitted(&handle, key, 1).await, used(&handle, key).await), (1, 2));
    }
    // An overlapping refresh can restore the old list once more.
    let switches = switches(&log, &name);
    assert!(!switches.is_empty() && switches.iter().all(|level| level == "INFO"), "{}", log.text());
}

#[tokio::test]
async fn new_node_leaves_a_lost_master_that_is_its_first_seed() {
    let masters = member::masters(2, &[]).await;
    let first = Network::to(&masters[0].server, Duration::ZERO);
    let old = slot_list(&[(0, 8_191, first.port, &masters[0].id), (8_192, 16_383, free_port(), &masters[1].id)]);
    first.lead_to(start_lost_master(old));
    let urls = [first.url(), format!("redis://127.0.0.1:{}/", free_port()), masters[1].url()];
    let handle = strict(&Redis::cluster(urls).build().unwrap(), MONTH);
    for key in [ON_FIRST, ON_LAST] {
        assert_eq!(admitted(&handle, key, 1).await, 1);
    }
}

#[tokio::test]
async fn calls_leave_the_survivor_of_a_broken_cluster_for_the_new_cluster_at_the_url() {
    let log = Log::default();
    let _capture = log.capture_thread();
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
    assert_eq!(switches(&log, &name).first().map(String::as_str), Some("WARN"), "{}", log.text());
}

#[tokio::test]
async fn node_stays_with_a_working_cluster_if_its_url_leads_to_another_one() {
    let log = Log::default();
    let _capture = log.capture_thread();
    let (own, other) = tokio::join!(member::masters(3, &[]), member::masters(1, &[]));
    let name = Network::to(&own[0].server, Duration::ZERO);
    let redis = connect(name.url());
    let handle = strict(&redis, MONTH);
    assert!(handle.check_n(ON_FIRST, 10_000).await.unwrap().allowed);
    name.lead_to(other[0].server.addr());
    // In a refresh, the first answer counts. So the seed must be slower than a master on a busy machine.
    name.set_round_trip(Duration::from_millis(500));
    remove_one_slot(&own).await;
    let _causes_refreshes = tokio::spawn(handle.peek(ON_LAST.as_bytes()));
    let before = refreshes(&own).await;
    eventually("thirty refreshes", async || {
        assert_eq!(used(&handle, ON_FIRST).await, 10_000);
        refreshes(&own).await >= before + 30
    })
    .await;
    assert_eq!(admitted(&strict(&redis, MONTH), ON_FIRST, 1).await, 0);
    assert!(switches(&log, &name).is_empty(), "{}", log.text());
}

#[tokio::test]
async fn late_list_of_a_stale_seed_never_replaces_slots_that_work_again() {
    let masters = member::masters(3, &[]).await;
    let seed = Network::to(&masters[0].server, Duration::ZERO);
    let handle = strict(&connect(seed.url()), MONTH);
    assert_eq!(admitted(&handle, ON_FIRST, 1).await, 1);

    let listener = TcpListener::bind(("127.0.0.1", free_port())).unwrap();
    seed.lead_to(listener.local_addr().unwrap().to_string());
    let (answer, signal) = mpsc::channel();
    let wrong = slot_list(&[(0, 16_383, masters[1].port, &masters[1].id)]);
    let stale = thread::spawn(move || {
        let (stream, _) = listener.accept().unwrap();
        signal.recv().unwrap();
        answer_as_lost_master(stream, &wrong);
    });
    remove_one_slot(&masters).await;
    let _causes_refreshes = tokio::spawn(handle.peek(ON_LAST.as_bytes()));
    eventually("a question to the seed", async || seed.connections() > 1).await;
    // In a refresh, the first answer counts. So the seed answers only once another refresh has begun.
    let before = refreshes(&masters).await;
    eventually("further refreshes", async || refreshes(&masters).await > before + 3).await;
    assert_eq!(admitted(&handle, ON_FIRST, 1).await, 1);
    answer.send(()).unwrap();
    eventually("the answer of the seed", async || admitted(&handle, ON_FIRST, 1).await == 1 && stale.is_finished())
        .await;
    assert_eq!(admitted(&handle, ON_FIRST, 5).await, 5);
    assert!(!masters[1].has("INFO errorstats", "MOVED").await);
}

#[tokio::test]
async fn seed_that_confirms_the_servers_in_an_outage_causes_no_log_line() {
    let log = Log::default();
    let _capture = log.capture_thread();
    let masters = member::masters(1, &[]).await;
    let seed = Network::to(&masters[0].server, Duration::ZERO);
    remove_one_slot(&masters).await;
    let _causes_refreshes = tokio::spawn(strict(&connect(seed.url()), MONTH).peek(ON_LAST.as_bytes()));
    eventually("two further questions to the seed", async || seed.connections() >= 3).await;
    assert!(switches(&log, &seed).is_empty(), "{}", log.text());
}
