//! `Limiter::run` beside services that misbehave. `tests/examples/stops/run.rs` has the ordinary stops.

use std::{convert::Infallible, future::pending, path::Path, time::Duration};

use peerlimit::{Limiter, Quota};
use peerlimit_testkit::{process::in_own_process_on, quick_nodes::builder, scratch::Scratch, wait_async::eventually};
use tokio::runtime::Builder;

use crate::logs::capture_log;

const DAILY: Quota = Quota::per_day(10);

/// Checks that a node has left its cluster and has saved its last count, although a handle outlives `end`.
async fn assert_stops(end: impl AsyncFnOnce(Limiter)) {
    let folder = Scratch::new();
    let with_file = |name, file: &Path| builder(name).snapshot_file(file).snapshot_interval(Duration::from_secs(3_600));
    let peer = builder("peer").suspicion_timeout(Duration::from_secs(600)).start().await.unwrap();
    let node = with_file("node", &folder.0.join("counts")).discover(Vec::from_iter(peer.advertised_addr()));
    let node = node.start().await.unwrap();
    eventually("the nodes have joined", || [&node, &peer].iter().all(|it| it.members().len() == 2)).await;
    end(node.clone()).await;

    std::fs::copy(folder.0.join("counts"), folder.0.join("copy")).unwrap();
    let restored = with_file("restored", &folder.0.join("copy")).start().await.unwrap();
    assert_eq!(restored.scope("daily", DAILY).usage("ann").used, 7);
    eventually("the node has left", || peer.members().len() == 1).await;
    eventually("the peer has the count", || peer.scope("daily", DAILY).usage("ann").used == 7).await;
}

fn spend(node: &Limiter) {
    assert!(node.scope("daily", DAILY).check_n("ann", 7).allowed);
}

#[test]
fn panic_of_the_service_stops_the_node() {
    let test = assert_stops(async |node| {
        let running = async move {
            let serve = async |_| {
                spend(&node);
                panic!("a fault of the service");
            };
            node.run::<Infallible>(Duration::MAX, serve).await
        };
        assert!(tokio::spawn(running).await.unwrap_err().is_panic());
    });
    in_own_process_on(Builder::new_current_thread(), test);
}

#[test]
fn dropped_call_stops_the_node() {
    let test = assert_stops(async |node| {
        let (spent, has_spent) = tokio::sync::oneshot::channel();
        let running = node.run::<Infallible>(Duration::MAX, async |_| {
            spend(&node);
            spent.send(()).unwrap();
            pending().await
        });
        tokio::select! {
            _ = running => panic!("the service never ends"),
            spent = has_spent => spent.unwrap(),
        }
    });
    in_own_process_on(Builder::new_current_thread(), test);
}

#[test]
fn second_call_warns_that_the_node_is_closed() {
    in_own_process_on(Builder::new_current_thread(), async {
        let (log, node) = (capture_log(), builder("node").start().await.unwrap());
        for warnings in [0, 1] {
            assert_eq!(node.run(Duration::MAX, async |_| Err("port in use")).await, Err("port in use"));
            assert_eq!(log.text().matches("the node is closed already").count(), warnings);
        }
    });
}

#[cfg(unix)]
fn terminate_this_process() {
    assert!(std::process::Command::new("sh").args(["-c", "kill $PPID"]).status().unwrap().success());
}

/// Such a service uses up tokio's budget for the task in each poll.
#[test]
#[cfg(unix)]
fn service_that_always_has_work_gets_the_signal() {
    in_own_process_on(Builder::new_current_thread(), async {
        let serve = async |stop| {
            terminate_this_process();
            let begin = std::time::Instant::now();
            let work = async {
                while begin.elapsed() < Duration::from_secs(30) {
                    tokio::task::consume_budget().await;
                }
            };
            tokio::select! {
                biased;
                () = stop => Ok(()),
                () = work => Err("no signal"),
            }
        };
        Limiter::local(DAILY).run(Duration::MAX, serve).await.unwrap();
    });
}

#[test]
#[cfg(unix)]
fn stop_stays_ready() {
    in_own_process_on(Builder::new_current_thread(), async {
        let mut ends = 0;
        let serve = async |mut stop| {
            terminate_this_process();
            for _ in 0..2 {
                let stop: &mut peerlimit::Stop = &mut stop;
                stop.await;
                ends += 1;
            }
            Ok::<_, Infallible>(())
        };
        Limiter::local(DAILY).run(Duration::MAX, serve).await.unwrap();
        assert_eq!(ends, 2);
    });
}
