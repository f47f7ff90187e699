//! Helpers to start Redis servers and inspect their data.

use std::time::{Duration, Instant};

use ::redis::{FromRedisValue, aio::MultiplexedConnection};
use peerlimit::{
    Quota, RateLimiter,
    stores::redis::{Builder, Redis},
};
use peerlimit_testkit::{ports::free_port, servers::Server};

/// Starts a server that stores nothing on disk.
pub fn start() -> Server {
    start_with(&[])
}

/// Starts a server like [`start`], with additional arguments.
pub fn start_with(more: &[&str]) -> Server {
    let port = free_port();
    let mut args: Vec<String> = ["--bind", "127.0.0.1", "--save", "", "--appendonly", "no"].map(String::from).to_vec();
    args.extend(["--port".into(), port.to_string()]);
    args.extend(more.iter().map(ToString::to_string));
    Server::start("redis-server", args, port)
}

/// Starts a Sentinel with these lines in its configuration file.
pub fn start_sentinel(config: &str) -> Server {
    let port = free_port();
    let config = format!("bind 127.0.0.1\nport {port}\n{config}\n");
    Server::start_with_files("redis-server", ["sentinel.conf", "--sentinel"], port, &[("sentinel.conf", &config)])
}

/// Returns the rules of the ACL that the guide prints.
pub fn documented_acl() -> &'static str {
    let mut lines = include_str!("../../../src/guide/stores.md").lines();
    lines.find_map(|line| line.strip_prefix("ACL SETUSER app on >password ")).unwrap()
}

/// Waits until `condition` holds.
pub async fn eventually(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let begin = Instant::now();
    while !condition().await {
        assert!(begin.elapsed() < Duration::from_secs(30), "still waiting for: {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

pub fn url(server: &Server) -> String {
    format!("redis://{}/", server.addr())
}

pub fn builder(server: &Server) -> Builder {
    Redis::builder(url(server))
}

/// Returns a [`Redis`] with timeouts that are long enough for a busy host.
pub fn redis_at(server: &Server) -> Redis {
    with_long_timeouts(builder(server)).build().unwrap()
}

pub fn with_long_timeouts(builder: Builder) -> Builder {
    builder.timeout(Duration::from_secs(20))
}

/// Sends requests until one succeeds.
pub async fn until_it_works(limiter: &impl RateLimiter) {
    let begin = Instant::now();
    while limiter.decide(b"k", 1).await.is_err() {
        assert!(begin.elapsed() < Duration::from_secs(20), "requests still fail after recovery");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Sends requests until an error contains `expected`. No request may succeed.
pub async fn assert_fails(builder: Builder, expected: &str) {
    let bucket = builder.timeout(Duration::from_millis(100)).build().unwrap().token_bucket("a", Quota::per_hour(3));
    let fails = async || bucket.decide(b"k", 1).await.expect_err(expected).to_string().contains(expected);
    eventually(expected, fails).await;
}

/// A plain Redis client, for inspecting and changing the server's data directly.
#[derive(Clone)]
pub struct Raw(MultiplexedConnection);

impl Raw {
    pub async fn connect(server: &Server) -> Self {
        let client = ::redis::Client::open(url(server)).unwrap();
        let config = ::redis::AsyncConnectionConfig::new().set_response_timeout(Some(Duration::from_secs(20)));
        Self(client.get_multiplexed_async_connection_with_config(&config).await.unwrap())
    }

    /// Sends a command such as `"GET key"`, and returns the answer.
    pub async fn ask<T: FromRedisValue>(&mut self, words: &str) -> T {
        let mut words = words.split_whitespace();
        let mut cmd = ::redis::cmd(words.next().unwrap());
        for word in words {
            cmd.arg(word);
        }
        cmd.query_async(&mut self.0).await.unwrap()
    }

    /// Returns whether the answer to a command contains `text`.
    pub async fn has(&mut self, words: &str, text: &str) -> bool {
        self.ask::<String>(words).await.contains(text)
    }

    /// Sets the value of a key. `how` is an option of `SET`, such as `KEEPTTL`.
    pub async fn set(&mut self, key: &str, value: &[u8], how: &str) {
        let _set: String = ::redis::cmd("SET").arg(key).arg(value).arg(how).query_async(&mut self.0).await.unwrap();
    }

    /// Returns how often a command was called since `CONFIG RESETSTAT`.
    pub async fn calls(&mut self, command: &str) -> u64 {
        let stats: String = self.ask("INFO commandstats").await;
        let line = stats.lines().find_map(|line| line.strip_prefix(&format!("cmdstat_{command}:calls=")));
        line.map_or(0, |line| line.split(',').next().unwrap().parse().unwrap())
    }

    pub fn connection(&mut self) -> &mut MultiplexedConnection {
        &mut self.0
    }

    /// Returns all keys with the milliseconds until they expire, or -1 if they have no expiry.
    pub async fn expiries(&mut self) -> Vec<(String, i64)> {
        let mut expiries = Vec::new();
        for key in self.ask::<Vec<String>>("KEYS *").await {
            let left: i64 = ::redis::cmd("PTTL").arg(&key).query_async(&mut self.0).await.unwrap();
            // `PTTL` returns -2 if the key has expired since the call of `KEYS`.
            if left != -2 {
                expiries.push((key, left));
            }
        }
        expiries
    }
}
