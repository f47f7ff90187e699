//! A limiter in the child of a fork, which has none of its threads.

use std::{
    fs,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, Barrier},
    time::Duration,
};

use peerlimit::{Builder, Limiter, OnTimeout, ProblemKind, Quota, Secrets};
use peerlimit_testkit::{
    log::Log,
    process::{in_own_process, own_address},
    scratch::Scratch,
    wait::eventually,
    wait_async,
};

const REMEDY: &str = "start the limiter after the fork";
const MINUTE: Duration = Duration::from_secs(60);

/// Passes a copy of `value` to `child` in a forked process, and waits until that has succeeded.
#[allow(unsafe_code, reason = "fork has no safe form")]
fn in_fork<T>(value: T, child: impl FnOnce(T)) -> T {
    let mut status = 0;
    // SAFETY: the child never returns, and the alarm ends it if it waits for a lock of another thread.
    unsafe {
        let id = libc::fork();
        if id == 0 {
            libc::alarm(45);
            libc::_exit(catch_unwind(AssertUnwindSafe(|| child(value))).is_err().into());
        }
        assert_eq!(libc::waitpid(id, &raw mut status, 0), id);
    }
    assert_eq!(status, 0, "the child has failed or hung");
    value
}

fn builder() -> Builder {
    let builder = Limiter::builder(Quota::per_day(100)).bind(own_address()).suspicion_timeout(10 * MINUTE);
    builder.secret(Secrets::new([[7; 32]]).unwrap())
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}

/// Checks that decisions alone lead to the warning, and that the health agrees.
fn assert_reports_fork(limiter: &Limiter) {
    let log = Log::default();
    let _capture = log.capture_thread();
    eventually("the warning", || limiter.check_n("ann", 0).allowed && log.text().contains(REMEDY));
    let health = limiter.health();
    assert_eq!((health.problems.len(), health.problems[0].kind), (1, ProblemKind::NotRunning));
    assert!(health.problems[0].remedy.contains(REMEDY) && health.peers.is_empty(), "{health}");
    assert_eq!(log.text().matches("WARN").count(), 1, "{}", log.text());
}

#[test]
fn child_reports_the_fork_and_neither_sends_nor_waits() {
    in_own_process(|| {
        // The nodes run only inside `block_on`, so their drivers hold no lock during the fork.
        let driving = runtime();
        let peer = driving.block_on(builder().start()).unwrap();
        let node = driving.block_on(builder().discover(Vec::from_iter(peer.local_addr())).start()).unwrap();
        driving.block_on(node.wait_for_counts());
        let node = in_fork(node, |node| assert!(node.check_n("ann", 2).allowed));
        let node = in_fork(node, |node| {
            assert_reports_fork(&node);
            assert!(node.check_n("ann", 2).allowed);
            runtime().block_on(async {
                let exact = node.default_scope().exact().timeout(MINUTE).unwrap();
                assert!(exact.check("ann").await.unwrap().allowed);
                assert!(!exact.on_timeout(OnTimeout::Refuse).check("ann").await.unwrap().allowed);
                assert!(node.in_flight("exports", 1).timeout(MINUTE).unwrap().acquire("ann").await.is_ok());
                node.set_secrets(Secrets::new([[8; 32]]).unwrap()).await;
                node.close().await;
            });
        });
        assert!(node.allow("ann"));
        driving.block_on(node.close());
        assert_eq!(peer.usage("ann").used, 1);
    });
}

#[test]
fn child_of_a_node_on_a_thread_awaits_no_counts() {
    in_own_process(|| {
        let silent = std::net::TcpListener::bind(own_address()).unwrap();
        let node = builder().discover(vec![silent.local_addr().unwrap()]).start_on_thread().unwrap();
        in_fork(node, |node| {
            node.ready_blocking();
            assert_eq!(node.wait_for_counts_blocking(), peerlimit::CountsStatus::Awaited);
            node.close_blocking();
        });
    });
}

#[test]
fn child_waits_without_the_timers_of_its_node() {
    in_own_process(|| {
        let driving = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let node = driving.block_on(builder().start()).unwrap();
        let paced = node.scope("paced", Quota::every(Duration::from_millis(50)).burst(1));
        // The only worker is kept from the driver, which thus holds no lock during the fork.
        let fork = Arc::new(Barrier::new(2));
        let worker = Arc::clone(&fork);
        driving.spawn(async move { [worker.wait(), worker.wait()] });
        fork.wait();
        let waited = catch_unwind(AssertUnwindSafe(|| {
            in_fork(paced, |paced| (0..3).for_each(|_| paced.until_ready_blocking("smtp").unwrap()))
        }));
        fork.wait();
        assert!(waited.is_ok());
    });
}

#[test]
fn child_of_a_lone_node_owns_no_key() {
    in_own_process(|| {
        let driving = runtime();
        let node = driving.block_on(builder().start()).unwrap();
        let strict = node.default_scope().exact().timeout(MINUTE).unwrap().on_timeout(OnTimeout::Refuse);
        assert!(driving.block_on(strict.check("ann")).unwrap().allowed);
        drop(in_fork(strict, |strict| assert!(!runtime().block_on(strict.check("ann")).unwrap().allowed)));
    });
}

#[test]
fn child_that_drops_the_runtime_leaves_the_port_to_its_parent() {
    in_own_process(|| {
        let driving = runtime();
        let node = driving.block_on(builder().start()).unwrap();
        driving.block_on(node.ready());
        let (node, driving) = in_fork((node, driving), drop);
        drop(std::net::TcpStream::connect(node.local_addr().unwrap()).unwrap());
        driving.block_on(wait_async::eventually("the connection is accepted", || node.stats().syncs_failed == 1));
    });
}

#[test]
fn child_saves_no_snapshot() {
    in_own_process(|| {
        let folder = Scratch::new();
        let file = folder.0.join("counts");
        let limiter = builder().snapshot_file(&file).snapshot_interval(60 * MINUTE).start_local().unwrap();
        limiter.save_snapshot().unwrap();
        let saved = fs::read(&file).unwrap();
        let limiter = in_fork(limiter, |limiter| {
            assert_reports_fork(&limiter);
            assert!(limiter.allow("ann") && limiter.save_snapshot().is_err());
            limiter.close_blocking();
        });
        assert_eq!((fs::read(&file).unwrap(), limiter.health().problems), (saved, vec![]));
    });
}

#[test]
fn fork_is_no_problem_without_threads_or_before_the_start() {
    in_own_process(|| {
        in_fork(Limiter::local(Quota::per_day(1)), |local| {
            let log = Log::default();
            let _capture = log.capture_thread();
            for limiter in [local, builder().start_on_thread().unwrap()] {
                limiter.wait_for_counts_blocking();
                assert!(limiter.allow("ann") && limiter.health().problems.is_empty());
            }
            assert!(!log.text().contains("WARN"), "{}", log.text());
        });
    });
}
