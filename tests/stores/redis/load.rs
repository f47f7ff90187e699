//! Continuous load on both kinds of Redis limiters: sliding logs and token buckets.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use peerlimit::{
    Quota, RateLimiter,
    stores::redis::{Redis, RedisError},
};
use peerlimit_testkit::servers::Server;

use super::support::{self, Raw, eventually};

/// A quota that refuses no request.
pub const AMPLE: Quota = Quota::per_second(1_000_000);

/// Tasks that send requests continuously until [`Load::stop`].
pub struct Load {
    stop: Arc<AtomicBool>,
    decided: Arc<AtomicU64>,
    failed: Arc<AtomicU64>,
    tasks: Vec<tokio::task::JoinHandle<Vec<RedisError>>>,
}

impl Load {
    /// Starts four tasks for each kind of limiter.
    pub fn start(redis: &Redis) -> Self {
        let mut load =
            Self { stop: Arc::default(), decided: Arc::default(), failed: Arc::default(), tasks: Vec::new() };
        for task in 0..4 {
            load.add(redis.sliding_log("load", Quota::per_second(1_000)), task);
            load.add(redis.token_bucket("load", AMPLE), task);
        }
        load
    }

    fn add(&mut self, limiter: impl RateLimiter<Error = RedisError, Deciding: Send> + Send + 'static, task: usize) {
        let (stop, decided, failed) = (Arc::clone(&self.stop), Arc::clone(&self.decided), Arc::clone(&self.failed));
        self.tasks.push(tokio::spawn(async move {
            let mut errors = Vec::new();
            let mut turn = 0_u64;
            while !stop.load(Relaxed) {
                let key = format!("{task}-{}", turn % 50);
                turn += 1;
                let asked = limiter.decide(key.as_bytes(), 1);
                match asked.await {
                    Ok(_) => decided.fetch_add(1, Relaxed),
                    Err(error) => {
                        errors.push(error);
                        // A realistic caller pauses after an error.
                        tokio::time::sleep(Duration::from_millis(1)).await;
                        failed.fetch_add(1, Relaxed)
                    }
                };
            }
            errors
        }));
    }

    pub fn decided(&self) -> u64 {
        self.decided.load(Relaxed)
    }

    pub fn failed(&self) -> u64 {
        self.failed.load(Relaxed)
    }

    /// Waits for 100 more decisions.
    pub async fn wait_for_decisions(&self) {
        let before = self.decided();
        let begin = Instant::now();
        while self.decided() < before + 100 {
            assert!(begin.elapsed() < Duration::from_secs(20), "the load tasks stopped making progress");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Stops the tasks, and returns the number of decisions and all errors.
    pub async fn stop(self) -> (u64, Vec<RedisError>) {
        self.stop.store(true, Relaxed);
        let mut errors = Vec::new();
        for task in self.tasks {
            errors.extend(task.await.unwrap());
        }
        (self.decided.load(Relaxed), errors)
    }
}

/// Steady requests for keys in all parts of a cluster, to observe a failover. They end with the test's runtime.
pub struct Recovery {
    /// For each key, whether a request has succeeded.
    succeeded: Arc<[AtomicBool; 12]>,
}

impl Recovery {
    /// Starts the requests, and waits until they succeed.
    pub async fn start(redis: &Redis) -> Self {
        let recovery = Self { succeeded: Arc::default() };
        for key in 0..recovery.succeeded.len() {
            let (bucket, succeeded) = (redis.token_bucket("load", AMPLE), Arc::clone(&recovery.succeeded));
            tokio::spawn(async move {
                loop {
                    let answer = bucket.decide(format!("k{key}").as_bytes(), 1).await;
                    succeeded[key].fetch_or(answer.is_ok(), Relaxed);
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            });
        }
        recovery.until_all_succeed().await;
        recovery
    }

    async fn until_all_succeed(&self) {
        self.succeeded.iter().for_each(|key| key.store(false, Relaxed));
        eventually("all keys work", async || self.succeeded.iter().all(|key| key.load(Relaxed))).await;
    }

    /// Waits until the replica is a master, and then until all keys work again. Prints how long the second step took.
    pub async fn after_promotion_of(&self, replica: &Server) {
        // Sentinel closes the connections of the server that it promotes, so each query needs a new one, and may fail.
        let client = ::redis::Client::open(support::url(replica)).unwrap();
        let role =
            async || ::redis::cmd("ROLE").query_async(&mut client.get_multiplexed_async_connection().await?).await;
        eventually("the promotion", async || matches!(role().await, Ok(::redis::Role::Primary { .. }))).await;
        let promoted = Instant::now();
        self.until_all_succeed().await;
        println!("all keys work {:?} after the promotion", promoted.elapsed());
        assert!(Raw::connect(replica).await.calls("evalsha").await > 0, "no key belongs to the new master");
    }
}
