//! Bursts of which a part queues at a paused node. Only whole nodes have that queue.

use std::time::Duration;

use peerlimit::{Limiter, Quota, Window};
use peerlimit_testkit::virtual_net::Network;
use tokio::time::sleep;

use super::service::{Case, NODES, QUOTA, millis};

/// Sends a burst for a new key in each 50 ms of a pause's first half. Returns the most that a key has got.
pub async fn largest_burst(case: Case, pause: Duration, seed: u64) -> u64 {
    let network = Network::new(seed);
    let quota = Quota::per_calendar(QUOTA, Window::Month);
    let (nodes, processes) = network.cluster::<NODES>(|| Limiter::builder(quota)).await;
    let limits = nodes.each_ref().map(|node| case.limit(node.default_scope()));
    sleep(millis(5_000)).await;
    processes[0].pause();
    let mut bursts = Vec::new();
    for key in 0..pause.as_millis() / 100 {
        let request = |number: usize| {
            let limit = limits[number % NODES].clone();
            processes[number % NODES]
                .spawn(async move { limit.check(key.to_string()).await.expect("no error").allowed })
        };
        bursts.push(Vec::from_iter((0..250).map(request)));
        sleep(millis(50)).await;
    }
    processes[0].pause_for(pause / 2).await;
    let mut largest = 0;
    for burst in bursts {
        let mut admitted = 0;
        for answer in burst {
            admitted += u64::from(answer.await.expect("no panic"));
        }
        largest = admitted.max(largest);
    }
    largest
}
