//! Checks that a closed or dropped limiter leaves no tasks, sockets or memory behind. Also checks that all work of a
//! limiter can run on one thread.

use std::{
    fs,
    net::{SocketAddr, TcpListener, UdpSocket},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
        mpsc,
    },
    thread,
    time::{Duration, Instant},
};

use peerlimit::{Builder, Limiter, Quota, Scope, StaticDiscoverer, Stats};
use tokio::{
    runtime::{self, Handle, Runtime},
    task::JoinSet,
};

use crate::{in_own_process, in_own_process_on, own_address, resident, wait_async::eventually};

const QUOTA: Quota = Quota::per_second(100).burst(50);
/// A quota so slow that no permit is refilled during a test.
const SLOW: Quota = Quota::every(Duration::from_secs(3_600)).burst(80_000);

fn builder(name: &str) -> Builder {
    Limiter::builder(QUOTA)
        .node(name)
        .bind(own_address())
        .discover_interval(Duration::from_millis(500))
        .probe_interval(Duration::from_millis(300))
        .suspicion_timeout(Duration::from_millis(600))
}

fn addr(limiter: &Limiter) -> SocketAddr {
    limiter.local_addr().unwrap()
}

fn seed(limiter: &Limiter) -> StaticDiscoverer {
    StaticDiscoverer::new([addr(limiter).to_string()])
}

/// Starts `count` nodes that join through the first one, and waits until they see each other.
async fn cluster(count: usize, tune: impl Fn(Builder) -> Builder) -> Vec<Limiter> {
    let mut nodes = vec![tune(builder("node-0")).start().await.unwrap()];
    for index in 1..count {
        let node = tune(builder(&format!("node-{index}"))).discover(seed(&nodes[0])).start();
        nodes.push(node.await.unwrap());
    }
    eventually("all nodes see each other", || nodes.iter().all(|node| node.members().len() == count)).await;
    nodes
}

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

fn is_free(port: SocketAddr) -> bool {
    TcpListener::bind(port).is_ok() && UdpSocket::bind(port).is_ok()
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
        lives.spawn(one_life(number, addr(&peer)));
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

#[test]
fn nodes_limit_locally_after_their_runtime_has_ended() {
    in_own_process(|| {
        let runtime = Runtime::new().unwrap();
        let nodes = runtime.block_on(cluster(3, |builder| builder));
        let ports: Vec<_> = nodes.iter().map(addr).collect();
        runtime.shutdown_timeout(Duration::from_secs(5));
        assert!(ports.into_iter().all(is_free), "a port is still in use");
        for node in &nodes {
            let scope = node.scope("slow", SLOW);
            assert!(scope.allow("user"));
            assert!(!scope.check_n("user", SLOW.burst_size()).allowed);
        }
        // `ready` and `close` must return immediately. With tokio's clock paused, any sleep shows up as elapsed time.
        let runtime = runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
        runtime.block_on(async {
            let begin = tokio::time::Instant::now();
            for node in &nodes {
                node.ready().await;
                node.close().await;
            }
            assert_eq!(begin.elapsed(), Duration::ZERO);
        });
    });
}

/// Spawns a thread that keeps requesting permits from each scope until it is stopped. The thread returns the number of
/// admitted requests.
fn spender(scopes: Vec<Scope>, stop: mpsc::Receiver<()>) -> thread::JoinHandle<u64> {
    thread::spawn(move || {
        let mut spent = 0;
        while stop.try_recv() == Err(mpsc::TryRecvError::Empty) {
            spent += scopes.iter().filter(|scope| scope.allow("user")).count() as u64;
            thread::sleep(Duration::from_micros(500));
        }
        spent
    })
}

/// Waits until the load generator has consumed some permits in every scope.
async fn is_under_load(scopes: &[Scope]) {
    let spent = || scopes.iter().all(|scope| scope.peek("user").remaining < SLOW.burst_size() - 100);
    eventually("the load has begun", spent).await;
}

#[test]
fn close_under_load_publishes_all_admissions() {
    in_own_process_on(runtime::Builder::new_multi_thread(), async {
        // This timeout is longer than the test, so only a leave message can remove a member.
        let nodes = cluster(3, |builder| builder.suspicion_timeout(Duration::from_secs(600))).await;
        let scopes: Vec<_> = nodes.iter().map(|node| node.scope("slow", SLOW)).collect();
        let (stop, stopped) = mpsc::channel();
        let load = spender(scopes[..2].to_vec(), stopped);
        let (stop_last, last_stopped) = mpsc::channel();
        let last_load = spender(scopes[2..].to_vec(), last_stopped);
        is_under_load(&scopes).await;

        // Stop the load on the last node before closing the node. A service does the same when it shuts down.
        stop_last.send(()).unwrap();
        let mut spent = last_load.join().unwrap();
        nodes[2].close().await;
        eventually("the closed node is no longer a member", || nodes[..2].iter().all(|node| node.members().len() == 2))
            .await;
        assert!(is_free(addr(&nodes[2])), "the port of the closed node is still in use");

        stop.send(()).unwrap();
        spent += load.join().unwrap();
        let left = SLOW.burst_size() - spent;
        let knows = || scopes[..2].iter().all(|scope| scope.peek("user").remaining == left);
        eventually("both other nodes know all admissions", knows).await;
    });
}

#[test]
fn close_returns_in_time_without_reachable_peers() {
    in_own_process_on(runtime::Builder::new_multi_thread(), async {
        for silent in [false, true] {
            // Run the peers on their own runtime, to test two kinds of failure. Dropping the runtime closes their
            // sockets, as a crash would. Pausing it (`silent`) leaves the sockets open but unresponsive.
            let (ready, is_ready) = mpsc::channel();
            let (end, ended) = mpsc::channel::<()>();
            let first = builder("first").suspicion_timeout(Duration::from_secs(600)).start().await.unwrap();
            let seed_of_peers = addr(&first).to_string();
            let peers = thread::spawn(move || {
                let runtime = runtime::Builder::new_current_thread().enable_all().build().unwrap();
                let peers: Vec<_> = runtime.block_on(async {
                    let mut peers = Vec::new();
                    for name in ["second", "third"] {
                        let list = StaticDiscoverer::new([seed_of_peers.clone()]);
                        peers.push(builder(name).discover(list).start().await.unwrap());
                    }
                    let all = || peers.iter().all(|node| node.members().len() == 3);
                    eventually("all nodes see each other", all).await;
                    peers
                });
                let runtime = silent.then_some(runtime);
                ready.send(()).unwrap();
                let _end = ended.recv();
                drop((peers, runtime));
            });
            tokio::task::spawn_blocking(move || is_ready.recv().unwrap()).await.unwrap();
            assert_eq!(first.members().len(), 3, "the peers were declared down too early");

            let (stop, stopped) = mpsc::channel();
            let scopes = vec![first.scope("slow", SLOW)];
            let load = spender(scopes.clone(), stopped);
            is_under_load(&scopes).await;
            let closed = tokio::time::timeout(Duration::from_secs(20), first.close()).await;
            assert!(closed.is_ok(), "close still waits for peers, peers silent: {silent}");
            assert!(is_free(addr(&first)), "the port is still in use, peers silent: {silent}");
            stop.send(()).unwrap();
            assert!(load.join().unwrap() > 0);
            end.send(()).unwrap();
            peers.join().unwrap();
        }
    });
}

#[test]
fn requests_and_background_work_can_share_one_thread() {
    in_own_process(|| {
        // Enforce the timeout from another thread, because a blocked single-threaded runtime cannot fire timers.
        let (running, ended) = mpsc::channel::<()>();
        let runtime = thread::spawn(move || {
            let _running = running;
            runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(all_make_progress());
        });
        let ended = ended.recv_timeout(Duration::from_secs(120));
        assert_eq!(ended, Err(mpsc::RecvTimeoutError::Disconnected), "a task blocks the runtime");
        runtime.join().unwrap();
    });
}

/// Checks repeatedly that neither the request tasks nor the limiter's background work are starved.
async fn all_make_progress() {
    let often = |builder: Builder| builder.key_ttl(Duration::from_secs(1)).max_memory(2 << 20);
    let nodes = cluster(2, often).await;
    let begin = Instant::now();
    let mut checks = Vec::new();
    for (task, node) in nodes.iter().cycle().take(8).cloned().enumerate() {
        let rounds = Arc::new(AtomicU64::new(0));
        checks.push(Arc::clone(&rounds));
        tokio::spawn(async move {
            loop {
                // Use few keys, so that requests and background work contend for the same buckets. Add a new key every
                // 20 ms, so that there is always something to evict.
                let new_key = format!("{task}-{}", begin.elapsed().as_millis() / 20);
                for key in 0..16 {
                    let _decision = node.check(format!("key-{key}"));
                    let _decision = node.check(&new_key);
                }
                rounds.fetch_add(1, Ordering::Relaxed);
                tokio::task::yield_now().await;
            }
        });
    }
    let progress = || {
        let checks = checks.iter().map(|rounds| ("checks", rounds.load(Ordering::Relaxed)));
        let background = nodes.iter().map(Limiter::stats).flat_map(|stats| {
            let Stats { merges, published, syncs, evictions, .. } = stats;
            // Only the background sweep evicts cells, so their number shows that it runs. Evicted buckets would not
            // prove this, because requests evict buckets too.
            [("evictions", evictions.cells), ("merges", merges), ("published", published), ("syncs", syncs)]
        });
        checks.chain(background).collect::<Vec<_>>()
    };
    for _ in 0..5 {
        for (index, (work, before)) in progress().into_iter().enumerate() {
            eventually(&format!("more {work}"), || progress()[index].1 > before).await;
        }
    }
    eventually("all nodes still see each other", || nodes.iter().all(|node| node.members().len() == 2)).await;
}
