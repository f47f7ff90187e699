//! Tests the example `paid_plan`.

use std::{
    fs::{self, File},
    time::{Duration, Instant},
};

use peerlimit_testkit::{ports::free_port, scratch::Scratch, servers::Server};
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

/// Asks for an answer that a limit refuses. Returns the name of that limit, and the seconds to wait.
async fn refusal(replica: &Replica, user: &str, tokens: u64) -> (String, u64) {
    let path = format!("/answer?tokens={tokens}");
    let (status, fields, body) = replica.read(&path, &[("authorization", &format!("Bearer {user}"))]).await;
    assert_eq!(status, 429, "{body}");
    let problem: Value = serde_json::from_str(&body).unwrap();
    let limit = problem["violated-policies"][0].as_str().unwrap();
    (limit.into(), fields["retry-after"].to_str().unwrap().parse().unwrap())
}

/// The replicas of one service.
struct Fleet {
    replicas: Vec<Replica>,
    /// How long a count may take to reach the other replicas.
    lag: Duration,
    folder: Scratch,
}

impl Fleet {
    fn start(options: &[&[&str]], lag: Duration) -> Self {
        let folder = Scratch::new();
        let log = File::create(folder.0.join("log")).unwrap();
        let replicas = options.iter().map(|args| Replica::start_with_log("paid_plan", args, log.try_clone().unwrap()));
        Self { replicas: replicas.collect(), lag, folder }
    }

    fn with_peers(options: &[&str], lag: Duration) -> Self {
        let folder = Scratch::new();
        let secret = folder.0.join("secret");
        fs::write(&secret, "0123456789abcdef".repeat(4)).unwrap();
        let seed = format!("127.0.0.1:{}", free_port());
        let shared = ["--secret-file", secret.to_str().unwrap()];
        let first = [options, &shared, &["--gossip", &seed]].concat();
        let second = [options, &shared, &["--gossip", "127.0.0.1:0", "--peer", &seed]].concat();
        Self::start(&[&first, &second], lag)
    }

    async fn assert_usage(&self, user: &str, scope: &str, expected: [u64; 2]) {
        let deadline = Instant::now() + self.lag;
        for replica in &self.replicas {
            while Instant::now() < deadline && usage(replica, user, scope).await != expected {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            assert_eq!(usage(replica, user, scope).await, expected, "{scope} of {user}");
        }
    }

    fn first_and_last(&self) -> [&Replica; 2] {
        [self.replicas.first().unwrap(), self.replicas.last().unwrap()]
    }

    async fn assert_all_answers(&self) {
        self.upgrade_keeps_the_tokens_that_were_used().await;
        self.refusal_by_the_team_costs_the_user_nothing().await;
        self.only_the_support_resets_a_month().await;
        assert_eq!(fs::read_to_string(self.folder.0.join("log")).unwrap(), "", "the log has no warning");
    }

    async fn upgrade_keeps_the_tokens_that_were_used(&self) {
        let [first, last] = self.first_and_last();
        assert_eq!(send(first, "mallory", "GET", "/answer").await.0, 401);
        assert_eq!(send(first, "ann", "GET", "/answer?tokens=1600").await, (200, "an answer of 1600 tokens\n".into()));
        self.assert_usage("ann", "tokens", [1_600, 400]).await;
        assert_eq!(refusal(last, "ann", 401).await.0, "tokens/free");
        assert!(send(last, "ann", "GET", "/answer?tokens=401").await.1.contains("Try again in "));
        self.assert_usage("ann", "tokens", [1_600, 400]).await;
        for replica in &self.replicas {
            assert_eq!(send(replica, "ann", "POST", "/upgrade").await.0, 200);
        }
        assert_eq!(send(last, "ann", "GET", "/answer?tokens=401").await.0, 200);
        self.assert_usage("ann", "tokens", [2_001, 997_999]).await;
    }

    async fn refusal_by_the_team_costs_the_user_nothing(&self) {
        let [first, last] = self.first_and_last();
        for (replica, user) in [(first, "bob"), (last, "eve")] {
            assert_eq!(send(replica, user, "GET", "/answer?tokens=750000").await.0, 200);
        }
        self.assert_usage("bob", "team_tokens", [1_500_000, 0]).await;
        assert_eq!(refusal(first, "eve", 100).await.0, "team_tokens");
        self.assert_usage("eve", "tokens", [750_000, 250_000]).await;
        self.assert_usage("eve", "team_tokens", [1_500_000, 0]).await;
    }

    async fn only_the_support_resets_a_month(&self) {
        let [first, last] = self.first_and_last();
        assert_eq!(send(first, "ann", "POST", "/reset/ann").await.0, 403);
        self.assert_usage("ann", "tokens", [2_001, 997_999]).await;
        assert_eq!(send(first, "support", "POST", "/reset/ann").await.0, 200);
        self.assert_usage("ann", "tokens", [0, 1_000_000]).await;
        assert_eq!(send(last, "ann", "GET", "/answer?tokens=300").await.0, 200);
        self.assert_usage("ann", "tokens", [300, 999_700]).await;
    }
}

#[tokio::test]
async fn handlers_give_the_same_answers_in_one_process() {
    Fleet::start(&[&[]], Duration::ZERO).assert_all_answers().await;
}

#[tokio::test]
async fn handlers_give_the_same_answers_by_gossip() {
    Fleet::with_peers(&[], Duration::from_secs(60)).assert_all_answers().await;
}

#[tokio::test]
async fn handlers_give_the_same_answers_in_an_exact_scope() {
    Fleet::with_peers(&["--exact"], Duration::ZERO).assert_all_answers().await;
}

#[tokio::test]
async fn handlers_give_the_same_answers_in_redis() {
    let port = free_port();
    let redis = Server::start("redis-server", ["--bind", "127.0.0.1", "--port", &port.to_string(), "--save", ""], port);
    let options = ["--redis", &format!("redis://{}/", redis.addr())];
    Fleet::start(&[&options, &options], Duration::ZERO).assert_all_answers().await;
}

#[tokio::test]
async fn user_has_two_requests_at_a_time() {
    let replica = Replica::start("paid_plan", &[]);
    for _ in 0..2 {
        send(&replica, "ann", "POST", "/upgrade").await;
    }
    let long = || send(&replica, "ann", "GET", "/answer?tokens=9000000");
    let third = async {
        while usage(&replica, "ann", "tokens").await[0] < 18_000_000 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        refusal(&replica, "ann", 100).await
    };
    tokio::select! {
        answers = async { tokio::join!(long(), long()) } => panic!("{answers:?}"),
        answer = third => assert_eq!(answer, ("answers".into(), 1)),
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
