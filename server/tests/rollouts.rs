//! The probes that stall a rollout while a new instance lacks the counts.

use std::net::TcpListener;

use tonic_health::pb::health_check_response::ServingStatus;

use crate::{
    envoy_api::health,
    support::{Folder, Server, eventually, program, yearly},
};

#[tokio::test]
async fn an_instance_with_a_new_secret_waits_for_the_operator() {
    let folder = Folder::new();
    let rules = folder.write("a.yaml", yearly(5));
    let secret = |letter: &str| format!("--secret-file={}", folder.write(letter, letter.repeat(64)).display());
    let old = Server::start(&rules, &[&secret("a")]);
    assert_eq!(old.get("/ready/counts"), (200, "OK".into()));
    let new = Server::start(&rules, &[&secret("b"), "--admin=:0", &format!("--peers={}", old.address("gossip"))]);
    new.wait_for_log("peerlimit-server waive-counts", 1);
    let (status, text) = new.get("/ready/counts");
    assert!(status == 503 && text.contains("compare the secrets") && text.contains("waive-counts"), "{text}");
    assert_eq!((new.get("/ready").0, health(&new, "").await), (200, ServingStatus::Serving));
    assert_eq!(health(&new, "counts").await, ServingStatus::NotServing);
    assert_eq!(new.admin("/status")["problems"][0]["kind"], "no_counts");
    let table = new.command(&["status"]);
    assert!(table.lines().any(|line| line.starts_with("remedy")));
    assert_eq!(table.matches("the node lacks the counts").count(), 1, "{table}");
    assert!(table.lines().next().unwrap().contains(" ready, 0 peers, waiting for the counts"), "{table}");
    assert!(new.get("/metrics").1.contains("problem=\"no_counts\"} 1"));
    let check = program().arg("ready").arg(format!("--admin={}", new.address("admin"))).output().unwrap();
    assert_eq!(check.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&check.stderr).contains("compare the secrets"), "{check:?}");

    assert!(new.command(&["waive-counts"]).contains("no longer waits"));
    new.wait_for_log("may replace older ones", 1);
    assert_eq!(new.command(&["ready"]), "ready\n");
    assert!(!new.command(&["status"]).contains("waiting for the counts"));
    assert_eq!((new.get("/ready/counts").0, health(&new, "counts").await), (200, ServingStatus::Serving));
}

/// The cluster may hold bans, or long limits from descriptors, which no rule file shows.
#[tokio::test]
async fn an_instance_with_only_fast_rules_waits_too() {
    let (folder, silent) = (Folder::new(), TcpListener::bind("127.0.0.1:0").unwrap());
    let rules = folder.write("a.yaml", yearly(5).replace("year", "second"));
    let server = Server::start(&rules, &[&format!("--peers={}", silent.local_addr().unwrap())]);
    assert_eq!([server.get("/ready").0, server.get("/ready/counts").0], [200, 503]);
    server.wait_for_log("failing /ready/counts", 1);
    assert_eq!(health(&server, "counts").await, ServingStatus::NotServing);

    drop(silent);
    server.wait_for_log("may replace older ones", 1);
    assert_eq!((server.get("/ready/counts").0, health(&server, "counts").await), (200, ServingStatus::Serving));
}

#[test]
fn only_an_instance_that_could_lose_counts_waits() {
    let (folder, silent) = (Folder::new(), TcpListener::bind("127.0.0.1:0").unwrap());
    let rules = folder.write("a.yaml", yearly(5));
    let saved = peerlimit::Limiter::builder(peerlimit::Quota::per_day(5)).bind(([127, 0, 0, 1], 0).into());
    let saved = saved.start_on_thread().unwrap();
    // The snapshot of a node that still waits for the counts does not stand in for them.
    eventually("the node has the counts", || saved.counts_status() == peerlimit::CountsStatus::Complete);
    assert!(saved.allow("ann"));
    let snapshot = folder.write("counts", saved.snapshot());
    let peers = silent.local_addr().unwrap().to_string();
    let servers = [
        ("PEERLIMIT_SNAPSHOT_FILE", snapshot.to_str().unwrap()),
        ("PEERLIMIT_SERVER_WAIVE_COUNTS", "true"),
        ("PEERLIMIT_COUNTS_TIMEOUT", "3s"),
        // Nothing listens at port 1.
        ("PEERLIMIT_PEERS", "127.0.0.1:1"),
    ]
    .map(|(name, value)| Server::spawn(program().arg(&rules).env("PEERLIMIT_PEERS", &peers).env(name, value)));
    servers.iter().for_each(|server| eventually("the probe succeeds", || server.get("/ready/counts").0 == 200));
    servers[2].wait_for_log("stopped waiting for the counts", 1);
}
