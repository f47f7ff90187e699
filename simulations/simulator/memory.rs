//! Tests that a cluster stays within its memory limit during a flood of keys.

use std::time::Duration;

use allocation_counter::measure;
use peerlimit::{Quota, gossip::EngineConfig};
use peerlimit_testkit::sim::{cluster::Cluster, network::Link};
use rand::Rng as _;

const NODES: usize = 10;
const MIB: usize = 1 << 20;
const STEP: Duration = Duration::from_millis(10);

/// Floods ten nodes with random keys. Their peak memory, including messages in transit, must average at most `MEMORY`
/// MiB per node.
fn flood<const MEMORY: usize>() {
    let tune = |config: &mut EngineConfig| config.limits = EngineConfig::limits_in(MEMORY * MIB);
    // Twice as many keys as fit into a table.
    let keys = 2 * EngineConfig::limits_in(MEMORY * MIB).max_keys;
    // 10,000 new keys per second: just under the roughly 11,000 that a node can publish to nine peers.
    let keys_per_step = 100;
    let mut full = true;
    let allocated = measure(|| {
        let mut cluster = Cluster::new(1, NODES, Quota::per_hour(10), Link::LAN, tune);
        (0..NODES).for_each(|node| cluster.start(node));
        cluster.run_until_true("all nodes are ready", Duration::from_secs(20), |cluster| {
            cluster.serving().len() == NODES && cluster.all_see_all()
        });
        for _ in 0..keys / keys_per_step {
            for _ in 0..keys_per_step {
                let key = cluster.rng.next_u64().to_string();
                let key = cluster.digest(&key);
                for node in 0..NODES {
                    let _allowed = cluster.check(node, key);
                }
            }
            cluster.run_for(STEP);
        }
        for node in 0..NODES {
            let (table, log) = (cluster.table(node).stats(), cluster.engine(node).stats());
            println!("node {node}: {} buckets, {} cells", table.keys, log.cells);
            full &= table.untracked + table.recycled > 0;
        }
    });
    let each = allocated.bytes_max as f64 / NODES as f64 / MIB as f64;
    println!("at most {each:.1} MiB per node");
    assert!(full, "the flood was too small to fill the tables");
    assert!(each <= MEMORY as f64, "{each:.1} MiB per node, but only {MEMORY} are allowed");
}

#[test]
fn flooded_cluster_stays_within_its_memory_limit() {
    flood::<4>();
}

/// Like `flooded_cluster_stays_within_its_memory_limit`, with the default of `Builder::max_memory`.
#[test]
#[ignore = "takes half a minute"]
fn flooded_cluster_stays_within_the_default_memory_limit() {
    flood::<64>();
}
