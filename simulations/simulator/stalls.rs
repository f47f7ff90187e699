//! Nodes that get so little CPU time that they stall again and again.

use std::time::Duration;

use peerlimit::{Quota, gossip::wire::Tag};
use peerlimit_testkit::sim::{cluster::Cluster, network::Link, play_seeds, service::key};

#[test]
fn lost_updates_arrive_although_each_transfer_meets_a_stall() {
    const KEYS: usize = 3_000;
    play_seeds("stalls::lost_updates", 10, |seed, _| {
        let mut cluster = Cluster::new(seed, 2, Quota::per_day(100), Link::LAN, |config| config.batch_records = 50);
        (0..2).for_each(|node| cluster.start(node));
        cluster.run_for(Duration::from_secs(10));
        // A transfer of all keys takes about two seconds.
        (cluster.lost_tag, cluster.stream_bandwidth) = (Some(Tag::Deltas), 50e3);
        (0..KEYS).for_each(|number| assert!(cluster.spend(0, "", key(number), 5)));
        cluster.run_for(Duration::from_millis(300));
        (0..KEYS).for_each(|number| cluster.refund_in(0, "", key(number), 4));
        for _ in 0..30 {
            cluster.run_for(Duration::from_millis(700));
            (0..2).for_each(|node| cluster.freeze(node));
            cluster.run_for(Duration::from_millis(1_500));
            (0..2).for_each(|node| cluster.thaw(node));
        }
        assert_eq!((0..KEYS).filter(|number| cluster.remaining_in(1, "", key(*number)) == 99).count(), KEYS);
    });
}
