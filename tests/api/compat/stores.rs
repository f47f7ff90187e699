//! Deprecated names of the Redis and memcached stores, against mock servers.

use std::time::Duration;

use peerlimit::{
    Quota, RateLimiter as _, Refill,
    stores::{
        memcached::{self, FixedWindow},
        redis::{self, Redis, RedisError, SlidingLog, TokenBucket},
    },
};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpListener,
};

const QUOTA: Quota = Quota::per_minute(5);
const MINUTE: Duration = Duration::from_secs(60);

#[tokio::test]
async fn redis_response_timeout_sets_the_timeout() {
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let builder = Redis::builder(format!("redis://{}", silent.local_addr().unwrap()));
    let error: redis::BuildError = builder.clone().response_timeout(Duration::ZERO).build().unwrap_err();
    assert_eq!(error.field, "timeout");

    let timeout = Duration::from_millis(70);
    let builder = builder.response_timeout(timeout).connect_timeout(MINUTE).reconnect_pause(MINUTE).shared_calls(false);
    let redis = builder.build().unwrap();
    let (bucket, log): (TokenBucket, SlidingLog) = (redis.token_bucket("a", QUOTA), redis.sliding_log("b", QUOTA));
    assert_eq!((bucket.refill(), log.refill()), (Refill::Steady, Refill::Window));
    let deciding: redis::Deciding = bucket.decide(b"key", 1);
    match deciding.await.unwrap_err() {
        RedisError::Timeout { after } => assert_eq!(after, timeout),
        // If this process is paused, the attempt to connect may time out first.
        RedisError::Unavailable { cause } => {
            let cause: redis::Cause = cause;
            assert!(!cause.to_string().is_empty());
        }
        error => panic!("{error}"),
    }
}

/// Serves one connection, like a memcached server with one counter. Every command adds its delta.
async fn serve_counter(listener: TcpListener) {
    let (reader, mut writer) = listener.accept().await.unwrap().0.into_split();
    let (mut lines, mut counter) = (BufReader::new(reader).lines(), 0);
    while let Some(line) = lines.next_line().await.unwrap() {
        let flag = |name| line.split(' ').find_map(|word| word.strip_prefix::<char>(name)).unwrap();
        counter += flag('D').parse::<u8>().unwrap();
        writer.write_all(format!("VA 1 t60 O{}\r\n{counter}\r\n", flag('O')).as_bytes()).await.unwrap();
    }
}

#[tokio::test]
async fn methods_of_a_fixed_window_forward() {
    let builder = FixedWindow::builder("login", QUOTA).timeout(MINUTE).connect_timeout(MINUTE).max_waiting(1);
    let error: memcached::BuildError = builder.clone().build().unwrap_err();
    assert_eq!(error.field, "number of servers");

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let window = builder.server(listener.local_addr().unwrap().to_string()).build().unwrap();
    tokio::spawn(serve_counter(listener));
    assert_eq!((window.name(), window.quota()), ("login", QUOTA));
    assert!(window.allow("key").await.unwrap());
    let deciding: memcached::Deciding = window.check("key");
    assert_eq!(deciding.await.unwrap().remaining, 3);
    assert_eq!(window.remaining("key").await.unwrap(), 3);
    assert_eq!(window.check_n("key", 3).await.unwrap().remaining, 0);
    assert!(!window.allow("key").await.unwrap());
}
