//! Tests the example `paid_plan`.

use std::time::Duration;

use peerlimit_testkit::{ports::free_port, servers::Server};
use serde_json::Value;

use crate::http::Replica;

async fn send(replica: &Replica, user: &str, method: &str, path: &str) -> (u16, String) {
    let (status, _, body) = replica.send(method, path, &[("authorization", &format!("Bearer {user}"))]).await;
    (status, body)
}

/// Returns the used and the remaining permits of a user in a scope.
async fn usage(replica: &Replica, user: &str, scope: &str) -> [u64; 2] {
    let usage: Value = serde_json::from_str(&send(replica, user, "GET", "/usage").await.1).unwrap();
    ["used", "remaining"].map(|field| usage[scope][field].as_u64().unwrap())
}

#[tokio::test]
async fn upgrade_keeps_the_tokens_that_were_used() {
    let replica = Replica::start("paid_plan", &[]);
    assert_eq!(send(&replica, "mallory", "GET", "/answer").await.0, 401);
    assert_eq!(send(&replica, "ann", "GET", "/answer?tokens=1600").await.0, 200);
    assert_eq!(send(&replica, "ann", "GET", "/answer").await, (429, "over the limit tokens/free\n".into()));
    assert_eq!(usage(&replica, "ann", "tokens").await, [1_600, 400]);
    assert_eq!(send(&replica, "ann", "POST", "/upgrade").await.0, 200);
    assert_eq!(send(&replica, "ann", "GET", "/answer").await.0, 200);
    assert_eq!(usage(&replica, "ann", "tokens").await, [1_700, 998_300]);
}

#[tokio::test]
async fn refusal_by_the_team_costs_the_user_nothing() {
    let replica = Replica::start("paid_plan", &[]);
    for user in ["bob", "eve"] {
        assert_eq!(send(&replica, user, "GET", "/answer?tokens=750000").await.0, 200);
    }
    assert_eq!(send(&replica, "eve", "GET", "/answer").await, (429, "over the limit team_tokens\n".into()));
    assert_eq!(usage(&replica, "eve", "tokens").await, [750_000, 250_000]);
    assert_eq!(usage(&replica, "eve", "team_tokens").await, [1_500_000, 0]);
}

#[tokio::test]
async fn user_has_two_requests_at_a_time() {
    let replica = Replica::start("paid_plan", &[]);
    let long = || send(&replica, "bob", "GET", "/answer?tokens=60000000");
    let third = async {
        while usage(&replica, "bob", "tokens").await[0] < 1_000 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        send(&replica, "bob", "GET", "/answer").await
    };
    tokio::select! {
        answers = async { tokio::join!(long(), long()) } => panic!("{answers:?}"),
        answer = third => assert_eq!(answer, (429, "too many requests at a time\n".into())),
    }
}

#[tokio::test]
async fn tokens_in_redis_survive_a_sigkill_of_all_processes() {
    let port = free_port();
    let args = ["--bind", "127.0.0.1", "--port", &port.to_string(), "--appendonly", "yes", "--appendfsync", "always"];
    let mut redis = Server::start("redis-server", args, port);
    let url = format!("redis://{}/", redis.addr());
    let start = || Replica::start("paid_plan", &["--redis", &url]);
    let replicas = [start(), start()];
    for replica in &replicas {
        assert_eq!(send(replica, "ann", "GET", "/answer?tokens=700").await.0, 200);
    }
    redis.kill();
    assert_eq!(send(&replicas[0], "ann", "GET", "/answer").await.0, 503);
    drop(replicas);
    redis.restart();
    let replica = start();
    assert_eq!(usage(&replica, "ann", "tokens").await, [1_400, 600]);
    for status in [200, 429] {
        assert_eq!(send(&replica, "ann", "GET", "/answer?tokens=400").await.0, status);
    }
}
