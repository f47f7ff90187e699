//! Exact scopes whose callers block their threads, inside and outside of tokio.

use std::{
    pin::pin,
    task::{Context, Poll, Waker},
    thread,
    time::{Duration, Instant},
};

use peerlimit::{Configured, Quota, RateLimiter as _};
use peerlimit_testkit::{
    several::{PATIENT, cluster},
    wait::eventually,
};
use tokio::runtime::{Builder, Runtime};

/// Runs a future, but no task of the caller's runtime.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    let begin = Instant::now();
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return output;
        }
        assert!(begin.elapsed() < PATIENT, "the call hangs");
        thread::sleep(Duration::from_millis(1));
    }
}

#[test]
fn check_all_refunds_while_its_caller_blocks_the_runtime() {
    let of_nodes = Runtime::new().unwrap();
    let nodes = of_nodes.block_on(cluster());
    let [[first, second], ..] = nodes.each_ref().map(|node| {
        ["first", "second"]
            .map(|name| Configured::from(node.scope(name, Quota::per_day(9)).exact().timeout(PATIENT).unwrap()))
    });
    Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        // Only the owner can know that the second limit lacks the permits for both of its entries.
        let limits = [(&first, "ann", 1), (&second, "ann", 5), (&second, "ann", 5)];
        assert!(!block_on(Configured::check_all_n(&limits)).unwrap().allowed);
        assert_eq!([&first, &second].map(|limit| block_on(limit.usage("ann")).unwrap().used), [0, 0]);
    });
}

#[test]
fn apply_quota_moves_a_bucket_outside_of_tokio() {
    let of_nodes = Runtime::new().unwrap();
    let nodes = of_nodes.block_on(cluster());
    let [api, ..] =
        nodes.each_ref().map(|node| node.scope("api", Quota::per_day(10)).exact().timeout(PATIENT).unwrap());
    assert!(block_on(api.check_n("ann", 10)).unwrap().allowed);
    let upgraded = api.with_quota(Quota::per_second(10)).unwrap();
    eventually("the key refills at its new rate", || {
        upgraded.apply_quota(b"ann");
        block_on(upgraded.peek(b"ann")).unwrap().allowed
    });
}
