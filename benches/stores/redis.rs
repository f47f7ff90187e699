//! Measures how many decisions per second Redis can make, compared with two trivial Lua scripts.

use std::{sync::Arc, time::Duration};

use ::redis::{
    AsyncConnectionConfig, Client, Cmd, IntoConnectionInfo as _, aio::MultiplexedConnection, io::tcp::TcpSettings,
};
use peerlimit::{
    Exact, Limiter, OnTimeout, Quota, RateLimiter, Window,
    stores::redis::{Redis, RedisLimiter},
};
use peerlimit_benches::{
    options::Options,
    rounds::{Contestant, interleave},
};
use peerlimit_testkit::{
    ports::free_port,
    servers::{Server, is_installed},
};
use tokio::runtime::Runtime;

use crate::load;

/// The concurrency levels at which throughput is measured.
pub const WIDTHS: [usize; 3] = [1, 16, 256];
/// A quota that admits every request. The sliding log keeps each request for one refill time, so a short refill time
/// (0.1 s) keeps the log at a realistic size.
pub const QUOTA: Quota = Quota::per_second(100_000).burst(10_000);

/// A Redis server, with the limiters and scripts to measure.
pub struct Subject {
    pub log: RedisLimiter,
    pub bucket: RedisLimiter,
    /// Scopes in Redis, with a monthly window and with a token bucket.
    stored: [Exact; 2],
    /// A script that does nothing.
    pub bare: Bare,
    /// A script that does the minimum work of a decision; see [`LEAST`].
    least: Bare,
    pub keys: Arc<[String]>,
    _server: Server,
}

/// A script with the minimum work that any decision needs: one `TIME`, one `GET`, and one `SET` with an expiry.
const LEAST: &str = "redis.call('TIME') redis.call('GET', KEYS[1]) \
    redis.call('SET', KEYS[1], '1234567890123456', 'PX', '100') return 1";

/// A trivial script for comparison, invoked the same way as the real limiter scripts.
#[derive(Clone)]
pub struct Bare {
    connection: MultiplexedConnection,
    digest: Arc<str>,
}

impl Bare {
    async fn connect(url: &str, script: &str) -> Self {
        // Use the same `TCP_NODELAY` setting and pipeline buffer size as the connections of the limiters.
        let info = url.into_connection_info().unwrap().set_tcp_settings(TcpSettings::default().set_nodelay(true));
        let config = AsyncConnectionConfig::new()
            .set_pipeline_buffer_size(512)
            .set_response_timeout(Some(Duration::from_secs(10)));
        let client = Client::open(info).unwrap();
        let mut connection = client.get_multiplexed_async_connection_with_config(&config).await.unwrap();
        let digest: String = ::redis::cmd("SCRIPT").arg("LOAD").arg(script).query_async(&mut connection).await.unwrap();
        Self { connection, digest: digest.into() }
    }

    pub async fn ask(mut self, key: &str) {
        let mut cmd = Cmd::new();
        cmd.arg("EVALSHA").arg(&*self.digest).arg(1_u8).arg(key);
        let one: u64 = cmd.query_async(&mut self.connection).await.unwrap();
        assert_eq!(one, 1);
    }
}

/// Requests one permit, and asserts that it is granted.
pub async fn pass<R: RateLimiter>(limiter: &R, key: &str) {
    let decision = limiter.decide(key.as_bytes(), 1).await.expect("a decision");
    assert!(decision.allowed);
}

impl Subject {
    /// Starts a Redis server. Returns `None` if Redis is not installed.
    pub fn start(runtime: &Runtime) -> Option<Self> {
        if !is_installed("redis-server") {
            return None;
        }
        let port = free_port();
        let args = ["--bind", "127.0.0.1", "--save", "", "--appendonly", "no", "--port", &port.to_string()];
        let server = Server::start("redis-server", args, port);
        let url = format!("redis://{}/", server.addr());
        let timeout = Duration::from_secs(10);
        let redis = Redis::builder(&url).timeout(timeout).build().unwrap();
        let (log, bucket) = (redis.sliding_log("log", QUOTA), redis.token_bucket("bucket", QUOTA));
        let stored = [Quota::per_calendar(1_000_000_000, Window::Month), QUOTA].map(|quota| {
            Limiter::local(quota).scope("stored", quota).exact().stored_in(&redis).on_timeout(OnTimeout::Fail)
        });
        let (bare, least) = runtime.block_on(async {
            pass(&log, "first").await;
            pass(&bucket, "first").await;
            (Bare::connect(&url, "return 1").await, Bare::connect(&url, LEAST).await)
        });
        Some(Self { log, bucket, stored, bare, least, keys: load::keys(), _server: server })
    }

    /// Prints the throughput of each limiter, compared with an empty script and a minimal script ([`LEAST`]).
    pub fn throughput(&self, threads: &str, options: &Options, runtime: &Runtime) {
        for width in WIDTHS {
            let name = format!("redis throughput, {threads}, {width} at a time");
            if !options.selects(&name) {
                continue;
            }
            let requests = options.size(40_000, 4_000) * if width == 1 { 1 } else { 5 };
            let rate = |took: Duration| requests as f64 / took.as_secs_f64();
            let mut contestants: Vec<Contestant<'_, f64>> = vec![
                Box::new(|| rate(self.called(&self.bare, runtime, requests, width))),
                Box::new(|| rate(self.called(&self.least, runtime, requests, width))),
                Box::new(|| rate(self.decided(&self.log, runtime, requests, width))),
                Box::new(|| rate(self.decided(&self.bucket, runtime, requests, width))),
                Box::new(|| rate(self.decided(&self.stored[0], runtime, requests, width))),
                Box::new(|| rate(self.decided(&self.stored[1], runtime, requests, width))),
            ];
            let measured = interleave(options.rounds(), &mut contestants);
            let per_second = |index| measured.median(index, |rate| *rate);
            println!("{name}: {:.0}/s with an empty script", per_second(0));
            for (index, what) in [(1, "minimum"), (2, "log"), (3, "bucket")] {
                let [of_empty, of_minimum] = [0, 1].map(|of| measured.ratio(index, of, |rate| *rate));
                let (rate, of_empty, of_minimum) = (per_second(index), of_empty * 100.0, of_minimum * 100.0);
                println!(
                    "  {what:9} {rate:>8.0}/s: {of_empty:.1} % of the empty script, {of_minimum:.1} % of the minimum"
                );
            }
            for (index, what) in [(4, "window"), (5, "bucket")] {
                let share = measured.ratio(index, 3, |rate| *rate) * 100.0;
                println!("  a scope's {what} {:>8.0}/s: {share:.1} % of the bucket", per_second(index));
            }
        }
    }

    fn called(&self, script: &Bare, runtime: &Runtime, requests: usize, width: usize) -> Duration {
        let (script, keys) = (script.clone(), Arc::clone(&self.keys));
        load::run(runtime, requests, width, move |index| {
            let (script, keys) = (script.clone(), Arc::clone(&keys));
            async move { script.ask(&keys[index % load::KEYS]).await }
        })
    }

    fn decided<R: RateLimiter<Deciding: Send> + Clone + Send + Sync + 'static>(
        &self,
        limiter: &R,
        runtime: &Runtime,
        requests: usize,
        width: usize,
    ) -> Duration {
        let (limiter, keys) = (limiter.clone(), Arc::clone(&self.keys));
        load::run(runtime, requests, width, move |index| {
            let (limiter, keys) = (limiter.clone(), Arc::clone(&keys));
            async move { pass(&limiter, &keys[index % load::KEYS]).await }
        })
    }
}
