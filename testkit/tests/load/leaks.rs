//! Checks that a closed or dropped limiter leaves no tasks, sockets or memory behind.

use std::{fs, net::SocketAddr, time::Duration};

use peerlimit::{Limiter, Quota, StaticDiscoverer};
use peerlimit_testkit::{
    process::{in_own_process, in_own_process_on, resident},
    quick_nodes::{QUOTA, builder},
    wait_async::eventually,
};
use tokio::{
    runtime::{self, Handle},
    task::JoinSet,
};

const SLOW: Quota = Quota::every(Duration::from_secs(3_600)).burst(80_000);

/// Resources of this process: the number of open file descriptors and the number of threads.
#[derive(Clone, Copy, Debug)]
struct Held {
    descriptors: usize,
    threads: usize,
}

impl Held {
    /// Returns whether the descriptor and thread counts are at or below an earlier snapshot.
    fn is_within(self, before: Self) -> bool {
        self.descriptors <= before.descriptors && self.threads <= before.threads
    }
}

fn held() -> Held {
    let count = |path| fs::read_dir(path).expect("/proc exists on Linux").count();
    Held { descriptors: count("/proc/self/fd"), threads: count("/proc/self/task") }
}

fn tasks() -> usize {
    Handle::current().metrics().num_alive_tasks()
}

#[test]
fn dropped_local_limiters_leave_nothing_behind() {
    in_own_process(|| {
        let build = |count: usize| {
            for number in 0..count {
                let limiter = Limiter::local(QUOTA);
                let scope = limiter.scope("another", SLOW);
                for key in 0..8 {
                    assert!(limiter.allow(key.to_string()) && scope.allow((key + number).to_string()));
                }
            }
        };
        build(200);
        let (before, memory) = (held(), resident());
        build(10_000);
        let after = held();
        assert!(after.is_within(before), "{after:?}, but {before:?} at the start");
        let grown = resident().saturating_sub(memory);
        assert!(grown < 16 << 20, "memory grew by {grown} bytes");
    });
}

#[test]
fn starting_and_stopping_hundreds_of_nodes_leaks_nothing() {
    in_own_process_on(runtime::Builder::new_current_thread(), async {
        // Warm up first, so that one-time allocations are not mistaken for leaks.
        start_and_end(20).await;
        eventually("the first tasks have ended", || tasks() == 0).await;
        let (before, memory) = (held(), resident());
        start_and_end(200).await;
        eventually("all tasks have ended", || tasks() == 0).await;
        eventually("all sockets are closed", || held().is_within(before)).await;
        let grown = resident().saturating_sub(memory);
        assert!(grown < 32 << 20, "memory grew by {grown} bytes");
    });
}

/// Starts `count` nodes, and ends each of them in one of seven ways.
async fn start_and_end(count: usize) {
    const CONCURRENT: usize = 40;
    let peer = builder("peer").start().await.unwrap();
    let mut lives = JoinSet::new();
    for number in 0..count {
        if lives.len() == CONCURRENT {
            lives.join_next().await.unwrap().unwrap();
        }
        lives.spawn(one_life(number, peer.local_addr().unwrap()));
    }
    lives.join_all().await;
    drop(peer);
}

async fn one_life(number: usize, peer: SocketAddr) {
    let seed = || StaticDiscoverer::new([peer.to_string()]);
    let start = builder("short-lived").discover(seed()).start();
    match number % 7 {
        // The node is dropped before it has joined the cluster.
        0 => drop(start.await.unwrap()),
        // The node is dropped while it is a member and has unpublished permits.
        1 => {
            let node = start.await.unwrap();
            node.ready().await;
            assert!(node.scope("slow", SLOW).check_n(number.to_string(), 10).allowed);
        }
        2 => {
            let node = start.await.unwrap();
            node.ready().await;
            node.close().await;
        }
        // Two concurrent calls close the node before it has joined the cluster.
        3 => {
            let node = start.await.unwrap();
            tokio::join!(node.close(), node.close());
        }
        // The start fails.
        4 => assert!(builder("second").bind(peer).discover(seed()).start().await.is_err()),
        5 => assert!(builder("bad").discover(StaticDiscoverer::new(["nonsense"])).start().await.is_err()),
        // The future of `start` is dropped without being polled.
        _ => drop(start),
    }
}
