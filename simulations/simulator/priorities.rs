//! Tests that low-priority requests leave a reserve of permits for other requests.

use std::time::Duration;

use peerlimit::Quota;
use peerlimit_testkit::sim::{cluster::Cluster, network::Link, play_seeds, scenario::Scenario};
use rand::{RngExt, SeedableRng, rngs::Xoshiro256PlusPlus};

const NODES: usize = 5;
const QUOTA: Quota = Quota::per_second(100).burst(50);
/// Permits reserved for interactive requests: 40 % of a full bucket.
const KEPT: u64 = 20;
/// Background requests per second, as sent by the loop in the test. This is ten times the quota.
const BACKGROUND_RATE: f64 = 1_000.0;

#[test]
fn background_load_leaves_permits_to_interactive_requests() {
    play_seeds("background_load_leaves_permits_to_interactive_requests", 200, |seed, _| {
        // The last 20 permits are reserved for interactive requests. Background requests can still take a few of them,
        // because nodes learn of each other's admissions late. docs/guarantees.md derives the maximum.
        let update_delay = Scenario::new("", NODES, 0).update_delay();
        let bound = (BACKGROUND_RATE * update_delay.as_secs_f64()).ceil() as u64 + 1;
        let mut cluster = Cluster::new(seed, NODES, QUOTA, Link::LAN, |_| {});
        for node in 0..NODES {
            cluster.start(node);
        }
        cluster.run_for(Duration::from_secs(5));
        let key = cluster.digest("key");
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let (mut background, mut interactive) = (0, 0);
        for millisecond in 1..=5_000 {
            background += u64::from(cluster.check_keeping(rng.random_range(0..NODES), key, KEPT));
            if millisecond % 500 == 0 {
                let admitted = (0..KEPT).filter(|_| cluster.check(rng.random_range(0..NODES), key)).count() as u64;
                assert!(admitted + bound >= KEPT, "seed {seed}: {admitted} of {KEPT} admitted, bound {bound}");
                interactive += admitted;
            }
            cluster.run_for(Duration::from_millis(1));
        }
        // In five seconds, a central bucket would admit 550 requests: the burst of 50 permits, and 100 permits per
        // second.
        let all = background + interactive;
        assert!((520..=560).contains(&all), "seed {seed}: {background} + {interactive} admitted");
    });
}
