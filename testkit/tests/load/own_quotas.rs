//! Many customers with quotas from a database, through a deploy and a restart of all nodes.

use std::time::Duration;

use peerlimit::{Limiter, Quota, Scope, keys};
use peerlimit_testkit::{
    process::{in_own_process, own_address},
    scratch::Scratch,
    wait_async::eventually,
};

const KEYS: u64 = 100_000;
const QUOTAS: u64 = 2_000;

fn api(node: &Limiter, key: u64, round: u64) -> Scope {
    // Each key has another quota in each round. None refills a permit during the test.
    let number = (key + 7 * round) % QUOTAS;
    let quota = Quota::every(Duration::from_secs(20_000 + number)).burst(100 + number);
    node.default_scope().with_quota(quota).unwrap()
}

fn cost_of(key: u64) -> u64 {
    1 + key % 20
}

async fn start(folder: &Scratch, file: usize, peers: &[Limiter]) -> Limiter {
    let seeds: Vec<_> = peers.iter().filter_map(Limiter::local_addr).collect();
    let builder = Limiter::builder(Quota::per_second(1)).bind(own_address()).max_memory(256 << 20).discover(seeds);
    let node = builder.snapshot_file(folder.0.join(file.to_string())).start().await.unwrap();
    node.ready().await;
    node
}

async fn spend_and_compare(nodes: &[Limiter], round: u64) {
    for (key, node) in (0..KEYS).zip(nodes.iter().cycle().skip(round as usize)) {
        assert!(api(node, key, round).check_n(keys::number(key), cost_of(key)).allowed);
    }
    for node in nodes {
        let is_right = |key: &u64| api(node, *key, round).usage(keys::number(*key)).used == round * cost_of(*key);
        let mut unconfirmed = (0..KEYS).peekable();
        eventually(&format!("all counts of round {round} have arrived"), || {
            while unconfirmed.next_if(is_right).is_some() {}
            unconfirmed.peek().is_none()
        })
        .await;
        assert_eq!((0..KEYS).find(|key| !is_right(key)), None, "round {round}");
    }
}

#[test]
fn own_quotas_keep_their_counts_in_a_deploy_and_a_restart() {
    in_own_process(deploy_and_restart);
}

fn deploy_and_restart() {
    let (folder, mut nodes) = (Scratch::new(), Vec::new());
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap().block_on(async {
        for file in 0..3 {
            nodes.push(start(&folder, file, &nodes).await);
        }
        spend_and_compare(&nodes, 1).await;
        for file in 3..6 {
            nodes.push(start(&folder, file, &nodes).await);
            nodes.remove(0).close().await;
        }
        spend_and_compare(&nodes, 2).await;
        for node in nodes.drain(..) {
            node.close().await;
        }
        for file in 3..6 {
            nodes.push(start(&folder, file, &nodes).await);
        }
        spend_and_compare(&nodes, 3).await;
    });
}
