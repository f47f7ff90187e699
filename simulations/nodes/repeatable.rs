//! A seed must determine each run of whole nodes, or a failure cannot be repeated.

use std::time::Duration;

use peerlimit::{Limiter, Quota};
use peerlimit_testkit::virtual_net::{Network, Process};
use tokio::{
    task::{JoinSet, yield_now},
    time::sleep,
};

use super::shop::in_virtual_time;

/// A node that leaves during its join has several open streams. The order of their ends decides the later delays.
#[test]
fn nodes_close_their_streams_in_the_same_order_each_time() {
    let play = |millis| async move {
        let network = Network::new(0);
        let processes: Vec<_> = (0..6).map(|_| network.process()).collect();
        let peers: Vec<_> = processes.iter().map(Process::addr).collect();
        let mut closing = JoinSet::new();
        for process in processes {
            let limiter = process.start(Limiter::builder(Quota::per_day(1)).discover(peers.clone())).await;
            closing.spawn(async move {
                sleep(Duration::from_millis(millis)).await;
                limiter.close().await;
                drop(process);
            });
        }
        closing.join_all().await;
        network.fingerprint()
    };
    for millis in (0..30).chain(245..275) {
        let runs = [millis; 4].map(|millis| in_virtual_time(play(millis)));
        assert_eq!(runs, [runs[0]; 4], "closed after {millis} ms");
    }
}

#[test]
fn start_from_a_snapshot_ends_at_the_same_turn_each_time() {
    let builder = || Limiter::builder(Quota::per_day(1)).digest_secret([1; 32]);
    let snapshot = builder().start_local().expect("a local limiter").snapshot();
    let turns = async || {
        let (process, builder) = (Network::new(0).process(), builder().restore(snapshot.clone()));
        let start = tokio::spawn(async move { process.start(builder).await });
        let mut turns = 0;
        while !start.is_finished() {
            yield_now().await;
            turns += 1;
        }
        start.await.expect("the node starts");
        turns
    };
    let runs = [(); 8].map(|()| in_virtual_time(turns()));
    assert_eq!(runs, [runs[0]; 8]);
}
