//! Tests with a cluster of three masters.

use std::{
    collections::HashSet,
    time::{Duration, Instant},
};

use peerlimit::{Limiter, OnTimeout, Quota, RateLimiter as _, stores::redis::Redis};
use peerlimit_testkit::{ports::free_port, servers::Server};

use super::{
    load::Recovery,
    support::{self, Raw},
};

use crate::conformance::Answers as _;

pub const SLOTS: u32 = 16_384;

/// Starts a server in cluster mode, without slots.
pub fn start_one(more: &[&str]) -> Server {
    let options =
        ["--cluster-enabled", "yes", "--cluster-node-timeout", "2000", "--cluster-port", &free_port().to_string()];
    support::start_with(&[&options, more].concat())
}

/// Makes one server a whole cluster, and waits until it works.
pub async fn assign_all_slots(raw: &mut Raw) {
    let _ok: String = raw.ask(&format!("CLUSTER ADDSLOTSRANGE 0 {}", SLOTS - 1)).await;
    support::eventually("the cluster", async || raw.has("CLUSTER INFO", "cluster_state:ok").await).await;
}

pub async fn start() -> Vec<Server> {
    start_with(&[]).await
}

/// Starts the cluster with these additional arguments, and waits until it works.
pub async fn start_with(more: &[&str]) -> Vec<Server> {
    form((0..3).map(|_| start_one(more)).collect()).await
}

/// Makes a cluster of three servers, and waits until it works.
pub async fn form(servers: Vec<Server>) -> Vec<Server> {
    let count = u32::try_from(servers.len()).unwrap();
    let mut raws = Vec::new();
    for (index, server) in (0..count).zip(&servers) {
        let mut raw = Raw::connect(server).await;
        let (first, end) = (index * SLOTS / count, (index + 1) * SLOTS / count);
        let slots: Vec<String> = (first..end).map(|slot| slot.to_string()).collect();
        let _ok: String = raw.ask(&format!("CLUSTER ADDSLOTS {}", slots.join(" "))).await;
        let _ok: String = raw.ask(&format!("CLUSTER SET-CONFIG-EPOCH {}", index + 1)).await;
        raws.push(raw);
    }
    for server in &servers[1..] {
        let mut raw = Raw::connect(server).await;
        let bus: Vec<String> = raw.ask("CONFIG GET cluster-port").await;
        let _ok: String = raws[0].ask(&format!("CLUSTER MEET 127.0.0.1 {} {}", server.port, bus[1])).await;
    }
    let begin = Instant::now();
    for raw in &mut raws {
        loop {
            let info: String = raw.ask("CLUSTER INFO").await;
            if info.contains("cluster_state:ok") && info.contains("cluster_known_nodes:3") {
                break;
            }
            assert!(begin.elapsed() < Duration::from_secs(30), "no cluster: {info}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    servers
}

pub fn connect(servers: &[Server]) -> Redis {
    support::with_long_timeouts(Redis::cluster([support::url(&servers[0])]).or(support::url(&servers[1])))
        .build()
        .unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_with_braces_are_spread_over_all_servers() {
    let servers = start().await;
    let redis = connect(&servers);
    let quota = Quota::per_hour(3);
    let (log, bucket) = (redis.sliding_log("a{b}", quota), redis.token_bucket("{}", quota));
    let keys =
        (0..60).flat_map(|index| [format!("user:{index}"), format!("{{one}}{index}"), format!("{{}}{index}{{x")]);
    let keys: Vec<String> = keys.collect();
    for key in &keys {
        let key = key.as_bytes();
        assert_eq!((log.passes(key).await, bucket.passes(key).await), (3, 3));
        assert_eq!((log.charged(key, 1).await.allowed, bucket.refunded(key, 1).await.remaining), (false, 1));
        assert!(!log.peeked(key, 1).await.allowed);
    }
    // Keys with braces must reach every server. The limiter hashes such keys, so Redis cannot read them as hash tags.
    for server in &servers {
        let mut raw = Raw::connect(server).await;
        let (all, with_braces): (Vec<String>, Vec<String>) =
            (raw.ask("KEYS *").await, raw.ask("KEYS peerlimit:{#*}:*").await);
        assert!(all.len() > 30 && with_braces.len() > 10, "{} and {} keys", all.len(), with_braces.len());
        for (key, left) in raw.expiries().await {
            assert!(left >= 0, "{key}");
        }
    }
    for key in &keys {
        log.reset(key).await.unwrap();
        assert_eq!(log.decided(key.as_bytes(), 1).await.remaining, 2);
    }
    assert_eq!(keys.iter().collect::<HashSet<_>>().len(), keys.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_requests_get_exactly_the_quota() {
    let servers = start().await;
    let redis = connect(&servers);
    for name in ["a", "b", "c"] {
        let log = redis.sliding_log(name, Quota::per_hour(100));
        let bucket = redis.token_bucket(name, Quota::per_hour(100));
        let asked: Vec<_> = (0..300)
            .map(|_| (tokio::spawn(log.decide(name.as_bytes(), 1)), tokio::spawn(bucket.decide(name.as_bytes(), 1))))
            .collect();
        let mut passed = (0, 0);
        for (one, other) in asked {
            passed.0 += u32::from(one.await.unwrap().unwrap().allowed);
            passed.1 += u32::from(other.await.unwrap().unwrap().allowed);
        }
        assert_eq!(passed, (100, 100));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flushed_scripts_and_moved_slots_cause_no_error() {
    let servers = start().await;
    let redis = connect(&servers);
    let log = redis.sliding_log("a", Quota::per_hour(1_000));
    let keys: Vec<String> = (0..30).map(|index| format!("k{index}")).collect();
    for round in 0..5 {
        for key in &keys {
            assert_eq!(log.decided(key.as_bytes(), 1).await.remaining, 999 - round);
        }
        for server in &servers {
            let _ok: String = Raw::connect(server).await.ask("SCRIPT FLUSH").await;
        }
    }
    // Move an empty slot to another server. The former owner of the slot then redirects requests to the new one.
    let key = "elsewhere";
    let (mut first, mut raws) = (Raw::connect(&servers[0]).await, Vec::new());
    let slot: u32 = first.ask(&format!("CLUSTER KEYSLOT x:{{={key}}}:log:=a")).await;
    let mut ids = Vec::new();
    for server in &servers {
        let mut raw = Raw::connect(server).await;
        ids.push(raw.ask::<String>("CLUSTER MYID").await);
        raws.push(raw);
    }
    let owner = usize::try_from(slot * 3 / SLOTS).unwrap();
    let new_owner = (owner + 1) % 3;
    for index in [new_owner, owner, (owner + 2) % 3] {
        let _ok: String = raws[index].ask(&format!("CLUSTER SETSLOT {slot} NODE {}", ids[new_owner])).await;
    }
    for left in (990..1_000).rev() {
        assert_eq!(log.decided(key.as_bytes(), 1).await.remaining, left);
    }
    assert_eq!(raws[new_owner].ask::<u64>(&format!("EXISTS peerlimit:{{={key}}}:log:=a")).await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn suspended_server_only_affects_its_own_keys() {
    // By default, the other servers reject all requests once they notice the failure.
    let servers = start_with(&["--cluster-require-full-coverage", "no"]).await;
    let redis = Redis::cluster([support::url(&servers[0])]).timeout(Duration::from_millis(200)).build().unwrap();
    let bucket = redis.token_bucket("a", Quota::per_hour(1_000));
    while redis.ping().await.is_err() {}
    for _ in 0..2 {
        for index in 0..60 {
            let _known = bucket.decide(format!("k{index}").as_bytes(), 1).await;
        }
    }
    servers[2].stop();
    let (mut decided, mut failed) = (0, 0);
    for index in 0..60 {
        let asked = bucket.decide(format!("k{index}").as_bytes(), 1);
        match tokio::time::timeout(Duration::from_secs(10), asked).await.expect("the request has a timeout") {
            Ok(_) => decided += 1,
            Err(_) => failed += 1,
        }
        if decided > 0 && failed >= 7 {
            break;
        }
    }
    println!("{decided} decided, {failed} failed");
    assert!(decided > 0 && failed > 0, "{decided} decided, {failed} failed");
    servers[2].resume();
    let back = Instant::now();
    for index in 0..60 {
        while bucket.decide(format!("k{index}").as_bytes(), 1).await.is_err() {
            assert!(back.elapsed() < Duration::from_secs(15), "requests still fail after recovery");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

#[tokio::test]
async fn search_for_a_successor_does_not_stall_the_other_masters() {
    let servers = start_with(&["--cluster-require-full-coverage", "no"]).await;
    let redis = Redis::cluster([support::url(&servers[0])]).timeout(Duration::from_millis(200)).build().unwrap();
    let _load = Recovery::start(&redis).await;
    let slot: u32 = Raw::connect(&servers[0]).await.ask("CLUSTER KEYSLOT =healthy").await;
    servers[(slot * 3 / SLOTS + 1) as usize % 3].stop();
    // By then, the client has connected again at least once.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let (bucket, mut decided) = (redis.token_bucket("a", Quota::per_hour(100)), 0);
    for _ in 0..20 {
        decided += u32::from(bucket.decide(b"healthy", 1).await.is_ok());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(decided >= 15, "{decided} of 20");
}

#[tokio::test]
async fn client_for_one_server_names_the_builder_for_a_cluster() {
    let servers = start().await;
    let bucket = support::redis_at(&servers[0]).token_bucket("a", Quota::per_hour(1));
    let mut errors = Vec::new();
    for key in 0..10 {
        errors.extend(bucket.decide(&[key], 1).await.err().map(|error| error.to_string()));
    }
    assert!(!errors.is_empty() && errors.iter().all(|error| error.contains("`Redis::cluster`")), "{errors:?}");
}

/// Starts three masters, and a replica of the first one.
pub async fn start_with_replica(full_coverage: &str) -> (Vec<Server>, Server) {
    let options = [
        ["--cluster-require-full-coverage", full_coverage],
        ["--repl-diskless-sync-delay", "0"],
        ["--repl-ping-replica-period", "1"],
    ];
    let (servers, replica) = (start_with(options.as_flattened()).await, start_one(options.as_flattened()));
    let mut promoted = Raw::connect(&replica).await;
    let bus: Vec<String> = promoted.ask("CONFIG GET cluster-port").await;
    let mut masters = Vec::new();
    for server in &servers {
        let mut raw = Raw::connect(server).await;
        let _ok: String = raw.ask(&format!("CLUSTER MEET 127.0.0.1 {} {}", replica.port, bus[1])).await;
        masters.push(raw);
    }
    let id: String = masters[0].ask("CLUSTER MYID").await;
    support::eventually("the replica knows its master", async || promoted.has("CLUSTER NODES", &id).await).await;
    // A replica starts no election for a master whose slots it does not know.
    let assigned = format!("cluster_slots_assigned:{SLOTS}");
    support::eventually("the replica knows all slots", async || promoted.has("CLUSTER INFO", &assigned).await).await;
    let _ok: String = promoted.ask(&format!("CLUSTER REPLICATE {id}")).await;
    support::eventually("replication", async || promoted.has("INFO replication", "master_link_status:up").await).await;
    for master in &mut masters {
        support::eventually("all masters know the replica", async || master.has("CLUSTER NODES", "slave").await).await;
    }
    (servers, replica)
}

/// Ends the only master that the client's URLs name, and waits until the client uses its replica.
async fn fail_over(full_coverage: &str, end: fn(&mut Server)) {
    let (mut servers, replica) = start_with_replica(full_coverage).await;
    let mut promoted = Raw::connect(&replica).await;
    let redis = Redis::cluster([support::url(&servers[0])]).build().unwrap();
    let recovery = Recovery::start(&redis).await;
    let limiter = Limiter::local(Quota::per_sliding(1_000, Duration::from_secs(3_600)));
    let stored = limiter.default_scope().exact().stored_in(&redis).on_timeout(OnTimeout::Fail);
    let mut open = Vec::new();
    for key in 0..12 {
        open.push(stored.reserve(&[key], 500).await.unwrap().1);
    }
    let logs = async |raw: &mut Raw| raw.ask::<Vec<String>>("KEYS *:log-*").await.len();
    let written = logs(&mut Raw::connect(&servers[0]).await).await;
    support::eventually("replicated reservations", async || written > 0 && logs(&mut promoted).await == written).await;
    end(&mut servers[0]);
    for reservation in open {
        drop(reservation.settle(100));
    }
    recovery.after_promotion_of(&replica).await;
    for key in 0..12 {
        let is_settled = async || stored.usage([key]).await.is_ok_and(|usage| usage.used == 100);
        support::eventually("the settlement", is_settled).await;
    }
    support::eventually("ping succeeds", async || redis.ping().await.is_ok()).await;
}

/// The other masters keep answering, so the connection as a whole is never silent.
#[tokio::test]
async fn client_follows_the_failover_of_a_silent_master() {
    fail_over("no", |master| master.stop()).await;
}

#[tokio::test]
#[ignore = "takes several seconds"]
async fn client_follows_a_failover_that_takes_the_cluster_down() {
    fail_over("yes", |master| master.stop()).await;
}

#[tokio::test]
#[ignore = "takes several seconds"]
async fn client_follows_the_failover_of_a_killed_master() {
    fail_over("yes", Server::kill).await;
}
