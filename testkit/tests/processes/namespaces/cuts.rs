//! Tests of network partitions: two-way and one-way.

use std::{thread, time::Duration};

use peerlimit_testkit::wait::eventually;

use super::{
    cluster::{ABOVE, ALL, BELOW, BURST, Cluster, Loads, RATE, REFILL},
    host::Host,
    restarts::setting,
};

use crate::node_process::Node;

#[test]
fn each_side_of_a_partition_admits_the_full_quota() {
    let mut cluster = Cluster::start();
    cluster.offer(ABOVE, 0.5);

    cluster.hosts.iter().for_each(Host::cut);
    let mut cut = cluster.offer_until("each side sees only its own nodes", ABOVE, Cluster::is_split);
    println!("split after {:.1} s", cut.all().seconds());
    // Keep the load running, so that the seconds before the nodes detected the partition barely affect the result.
    cut.add(cluster.offer(ABOVE, setting("PEERLIMIT_CUT_SECONDS", 8.0)));
    cut.assert_one_quota_per_side();

    // Continue the load while the two sides reconnect. Otherwise the buckets would become full again, and the nodes
    // would not notice that both sides together exceeded the quota.
    (0..ALL).for_each(|node| cluster.begin_offer(node, 4 * ABOVE, 4.0));
    // The estimate of the excess falls with each permit in the bucket, so use up those from the gap between the loads.
    thread::sleep(Duration::from_secs_f64(REFILL));
    cluster.hosts.iter().for_each(Host::heal);
    (0..ALL).for_each(|node| cut.add(cluster.end_offer(node)));
    cluster.wait_until_complete();
    cluster.assert_quota_is_kept();

    let cut = cut.all();
    let too_many = cut.admitted() as f64 - cut.central(BURST, RATE, BURST);
    let mut counted = Vec::new();
    eventually("all nodes count the excess permits", || {
        counted = cluster.nodes.iter_mut().map(Node::excess).collect();
        counted.iter().all(|count| (0.8..=1.2).contains(&(*count as f64 / too_many)))
    });
    println!("{too_many} excess permits, counted {counted:?}");
}

#[test]
fn members_do_not_flap_while_one_host_cannot_reach_the_other() {
    let mut cluster = Cluster::start();
    // Packets from the first host no longer reach the second host. Packets in the other direction still arrive.
    cluster.hosts[1].cut();
    let settling = cluster.offer_until("each side sees only its own nodes", BELOW, Cluster::is_split);
    settling.assert_no_wrong_refusals("while one direction is cut");

    let flaps = |cluster: &Cluster| ["member up", "member down", "rejoined"].map(|words| cluster.logged(words));
    let before = flaps(&cluster);
    // Use up the burst first, so that the check below measures only the steady rate.
    cluster.offer(ABOVE, REFILL);
    let mut apart = Loads::default();
    for _ in 0..10 {
        apart.add(cluster.offer(ABOVE, 0.5));
        assert!(cluster.is_split(), "a node's member list does not match its side of the partition");
    }
    apart.assert_one_quota_per_side();
    println!(
        "how often nodes logged [`member up`, `member down`, `rejoined`]: {before:?} at first, {:?} after {:.1} s",
        flaps(&cluster),
        apart.all().seconds()
    );
    assert_eq!(flaps(&cluster), before, "members flap although the network does not change");

    cluster.wait_until_full();
    cluster.hosts[1].heal();
    let healing = cluster.offer_until("all nodes see each other again", BELOW, Cluster::is_complete);
    healing.assert_no_wrong_refusals("until all nodes see each other again");
    cluster.offer(BELOW, 1.0).assert_no_wrong_refusals("after all nodes see each other again");
    cluster.assert_quota_is_kept();
}
