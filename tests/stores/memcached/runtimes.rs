//! Tests with callers on several tokio runtimes. Some runtimes end, and others stop running their tasks.

use std::{
    pin::pin,
    sync::OnceLock,
    task::{Context, Poll, Waker},
    thread,
    time::Instant,
};

use peerlimit::{Quota, stores::memcached::MemcachedError};
use tokio::runtime::Runtime;

use super::*;

const QUOTA: Quota = Quota::per_hour(1_000);

/// Returns a runtime whose tasks only run during a call of `block_on`.
fn runtime() -> Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}

#[test]
fn limiter_in_a_static_works_on_each_new_runtime() {
    static LIMITER: OnceLock<FixedWindow> = OnceLock::new();
    let server = start();
    let before = open_connections(&server);
    let limiter = LIMITER.get_or_init(|| limiter("api", QUOTA, &server));
    for used in 1..=20 {
        let decision = runtime().block_on(limiter.decide(b"key", 1)).unwrap();
        assert_eq!(decision.remaining, QUOTA.count() - used);
    }
    // The connections of runtimes that have ended are closed.
    let begin = Instant::now();
    while open_connections(&server) != before {
        assert!(begin.elapsed() < TIMEOUT, "{} connections, {before} before", open_connections(&server));
        thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn stopped_runtime_does_not_block_callers_on_other_runtimes() {
    let server = start();
    let (first, second) = (runtime(), runtime());
    let limiter = first.block_on(async { limiter("api", QUOTA, &server) });
    assert!(first.block_on(limiter.decide(b"key", 1)).unwrap().allowed);
    // The first runtime has an open connection. It starts a second call, and stops before this call has ended.
    let waiting = first.spawn(limiter.decide(b"key", 1));
    first.block_on(tokio::task::yield_now());
    for _ in 0..10 {
        assert!(second.block_on(limiter.decide(b"key", 1)).unwrap().allowed);
    }
    // The first runtime continues where it stopped.
    assert!(first.block_on(waiting).unwrap().unwrap().allowed);
    assert_eq!(first.block_on(limiter.peek(b"key")).unwrap().remaining, QUOTA.count() - 12);
    drop(first);
    assert!(second.block_on(limiter.decide(b"key", 1)).unwrap().allowed);
}

#[test]
fn unfinished_connection_does_not_block_other_runtimes() {
    let server = start();
    let (first, second) = (runtime(), runtime());
    let limiter = limiter("api", QUOTA, &server);
    let mut waiting = limiter.decide(b"key", 1);
    // The runtime stops as soon as its task has begun to connect.
    first.block_on(async {
        tokio::select! {
            biased;
            _ = &mut waiting => panic!("answered without a connection"),
            () = tokio::task::yield_now() => {}
        }
    });
    for _ in 0..10 {
        assert!(second.block_on(limiter.decide(b"key", 1)).unwrap().allowed);
    }
    assert!(first.block_on(waiting).unwrap().allowed);
}

#[test]
fn call_outside_of_a_runtime_is_an_error() {
    let limiter = FixedWindow::builder("api", QUOTA).server("127.0.0.1:11211").build().unwrap();
    let answer = pin!(limiter.decide(b"key", 1)).poll(&mut Context::from_waker(Waker::noop()));
    assert!(matches!(answer, Poll::Ready(Err(MemcachedError::NoRuntime))), "{answer:?}");
}
