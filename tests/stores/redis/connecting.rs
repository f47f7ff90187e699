//! Tests of slow and refused connections, and of what `ping` detects.

use std::time::Duration;

use peerlimit::{Quota, RateLimiter as _, stores::redis::Redis};
use peerlimit_testkit::{log::Log, ports::free_port};
use tokio::{
    io::AsyncWriteExt as _,
    net::{TcpListener, TcpStream},
    task::JoinSet,
};

use super::{
    cluster,
    load::AMPLE,
    support::{self, Raw},
};

use crate::conformance::Answers as _;

/// Forwards each connection at `port` to `server`, after a delay such as that of a slow name lookup. The delay is
/// longer than the first deadline for connecting, which is 200 ms by default.
async fn slow_proxy(port: u16, server: String) {
    let listener = TcpListener::bind(("127.0.0.1", port)).await.unwrap();
    tokio::spawn(async move {
        while let Ok((mut near, _)) = listener.accept().await {
            let server = server.clone();
            tokio::spawn(async move {
                tokio::time::sleep(Duration::from_millis(400)).await;
                let mut far = TcpStream::connect(server).await?;
                tokio::io::copy_bidirectional(&mut near, &mut far).await
            });
        }
    });
}

#[tokio::test]
async fn connecting_may_take_longer_than_many_timeouts() {
    let (server, port) = (support::start(), free_port());
    slow_proxy(port, server.addr()).await;
    let redis = Redis::builder(format!("redis://127.0.0.1:{port}/")).build().unwrap();
    support::until_it_works(&redis.token_bucket("a", AMPLE)).await;
}

#[tokio::test]
async fn connecting_to_a_cluster_may_be_slow_too() {
    let (port, bus) = (free_port(), free_port().to_string());
    let announced = ["--cluster-announce-ip", "127.0.0.1", "--cluster-announce-port", &port.to_string()];
    let server = support::start_with(&[&["--cluster-enabled", "yes", "--cluster-port", &bus], &announced[..]].concat());
    cluster::assign_all_slots(&mut Raw::connect(&server).await).await;
    slow_proxy(port, server.addr()).await;
    let redis = Redis::cluster([format!("redis://127.0.0.1:{port}/")]).build().unwrap();
    support::until_it_works(&redis.token_bucket("a", AMPLE)).await;
}

#[tokio::test]
async fn slow_replica_does_not_keep_the_client_from_a_slow_master() {
    let replica = support::start_with(&["--replicaof", "127.0.0.1", &free_port().to_string()]);
    let (master, ports) = (support::start(), [free_port(), free_port()]);
    slow_proxy(ports[0], replica.addr()).await;
    slow_proxy(ports[1], master.addr()).await;
    let [first, second] = ports.map(|port| format!("redis://127.0.0.1:{port}/"));
    let redis = Redis::builder(first).or(second).build().unwrap();
    support::until_it_works(&redis.token_bucket("a", AMPLE)).await;
}

#[tokio::test]
async fn error_names_the_limit_of_clients() {
    let server = support::start();
    let mut raw = Raw::connect(&server).await;
    let _ok: String = raw.ask("CONFIG SET maxclients 1").await;
    let addr = server.addr();
    for builder in [
        support::builder(&server),
        Redis::builder(format!("redis://app:hush@{addr}/")),
        Redis::builder(format!("redis://app:hush@{addr}/3")),
        Redis::cluster([support::url(&server)]),
        Redis::sentinel("redis://main", [support::url(&server)]),
    ] {
        support::assert_fails(builder, "max number of clients").await;
    }
    let bucket = support::builder(&server).build().unwrap().token_bucket("a", AMPLE);
    for _ in 0..10 {
        let error = bucket.decide(b"k", 1).await.unwrap_err().to_string();
        // A busy host adds timeouts.
        assert!(error.contains("max number of clients") || error.contains("did not"), "{error}");
    }
    let _ok: String = raw.ask("CONFIG SET maxclients 50").await;
    support::until_it_works(&bucket).await;
}

/// Protected mode spares clients on loopback, so a listener sends the beginning of the real answer.
#[tokio::test]
async fn error_names_protected_mode() {
    let of_redis = "-DENIED Redis is running in protected mode because protected mode is enabled\r\n";
    let of_valkey = "-DENIED Running in protected mode because protected mode is enabled\r\n";
    for answer in [of_redis, of_valkey] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("redis://{}/", listener.local_addr().unwrap());
        tokio::spawn(async move {
            while let Ok((mut client, _)) = listener.accept().await {
                let _may_have_left = client.write_all(answer.as_bytes()).await;
            }
        });
        for builder in [Redis::builder(&url), Redis::cluster([&url])] {
            support::assert_fails(builder, "protected mode").await;
        }
    }
}

#[tokio::test]
async fn log_names_the_server_of_a_cluster_that_refuses_connections() {
    let servers = cluster::start().await;
    let mut raw = Raw::connect(&servers[2]).await;
    let _ok: String = raw.ask("CONFIG SET maxclients 1").await;
    let log = Log::default();
    let _capture = log.capture_thread();
    let bucket = Redis::cluster([support::url(&servers[0])]).build().unwrap().token_bucket("a", AMPLE);
    let served = async || {
        let callers: JoinSet<_> = (0..12).map(|key| bucket.decide(&[key], 1)).collect();
        callers.join_all().await.into_iter().flatten().count()
    };
    let lines =
        |text| log.text().lines().filter(|line| line.contains(&servers[2].addr()) && line.contains(text)).count();
    support::eventually("the warning", async || served().await > 0 && lines("max number of clients") > 0).await;
    assert!(served().await < 12);
    let _ok: String = raw.ask("CONFIG SET maxclients 50").await;
    support::eventually("all servers", async || served().await == 12).await;
    assert_eq!([lines("could not connect to a server"), lines("again")], [1, 1], "{}", log.text());
}

#[tokio::test]
async fn ping_fails_on_servers_that_cannot_decide() {
    let nowhere = free_port().to_string();
    for (server, expected) in [
        (support::start_with(&["--replicaof", "127.0.0.1", &nowhere]), "read only"),
        (support::start_with(&["--min-replicas-to-write", "1"]), "replicas"),
        (support::start_with(&["--maxmemory", "1"]), "maxmemory"),
        (support::start_with(&["--rename-command", "EVALSHA", "", "--rename-command", "EVAL", ""]), "unknown command"),
        (support::start_sentinel(""), "unknown command"),
    ] {
        let redis = support::builder(&server).timeout(Duration::from_millis(300)).build().unwrap();
        // On a busy host, a ping may time out before the server has answered.
        let fails = async || redis.ping().await.expect_err(expected).to_string().contains(expected);
        support::eventually(expected, fails).await;
    }
}

#[tokio::test]
async fn documented_acl_allows_every_operation() {
    let server = support::start();
    let _ok: String =
        Raw::connect(&server).await.ask(&format!("ACL SETUSER app on >hush {}", support::documented_acl())).await;
    let url = format!("redis://app:hush@{}/1", server.addr());
    let redis = support::with_long_timeouts(Redis::builder(url)).build().unwrap();
    let quota = Quota::per_hour(50);
    for limiter in [redis.token_bucket("a", quota), redis.sliding_log("a", quota)] {
        redis.ping().await.unwrap();
        let (_, reservation) = limiter.reserve(b"k", 5).await.unwrap();
        // This many entries turn a log into a list.
        assert_eq!(limiter.passes(b"k").await, 45);
        reservation.settle(0).await;
        assert_eq!(limiter.charged(b"k", 1).await.remaining, 4);
        assert_eq!(limiter.refunded(b"k", 50).await.remaining, 50);
        limiter.reset(b"k").await.unwrap();
    }
}

#[tokio::test]
async fn documented_acl_allows_a_cluster_client() {
    let server = support::start_with(&["--cluster-enabled", "yes", "--cluster-port", &free_port().to_string()]);
    let mut raw = Raw::connect(&server).await;
    cluster::assign_all_slots(&mut raw).await;
    let _ok: String =
        raw.ask(&format!("ACL SETUSER app on >hush {} +cluster|slots +asking", support::documented_acl())).await;
    let builder = Redis::cluster([format!("redis://app:hush@{}/", server.addr())]);
    support::with_long_timeouts(builder).build().unwrap().ping().await.unwrap();
}

#[tokio::test]
async fn ping_requires_the_commands_of_the_limiters_in_use() {
    let server = support::start();
    let mut raw = Raw::connect(&server).await;
    let _ok: String = raw.ask(&format!("ACL SETUSER app on >hush {} -time -mget", support::documented_acl())).await;
    let url = format!("redis://app:hush@{}/", server.addr());
    let redis = support::with_long_timeouts(Redis::builder(url)).build().unwrap();
    redis.ping().await.unwrap_err();
    let _ok: String = raw.ask("ACL SETUSER app +time").await;
    redis.ping().await.unwrap();
    let log = redis.sliding_log("a", AMPLE);
    redis.ping().await.unwrap_err();
    log.decide(b"k", 1).await.unwrap_err();
    let _ok: String = raw.ask("ACL SETUSER app +mget").await;
    redis.ping().await.unwrap();
    support::eventually("the keys of ping expire", async || raw.expiries().await.is_empty()).await;
}
