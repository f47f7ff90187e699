//! Tests of packet loss, both between the hosts and within each host.

use super::{
    cluster::{ALL, BURST, Cluster, RATE},
    host::Host,
};

/// Sends ten times the quota while packets are dropped at random. The cluster must admit as many requests as a central
/// bucket would, within a relative `tolerance`.
fn check_quota_with_loss(cluster: &mut Cluster, probability: f64, tolerance: f64) {
    cluster.hosts.iter().for_each(|host| host.lose(probability));
    let load = cluster.offer(1000 / ALL as u32, 10.0).all();
    let lost: u64 = cluster.hosts.iter().map(Host::lost).sum();
    assert!(lost > 0, "the firewall rule dropped no packets");
    load.assert_like_one_bucket(&format!("{lost} packets lost"), RATE, BURST, tolerance);
}

#[test]
fn cluster_keeps_quota_at_ten_percent_packet_loss() {
    let Some(mut cluster) = Cluster::start() else { return };
    check_quota_with_loss(&mut cluster, 0.1, 0.01);
}

#[test]
fn quota_and_membership_survive_thirty_percent_packet_loss() {
    let Some(mut cluster) = Cluster::start() else { return };
    check_quota_with_loss(&mut cluster, 0.3, 0.02);
    println!("{} members declared down, {} rejoined", cluster.logged("member down"), cluster.logged("rejoined"));
    // All nodes must see each other, even while packets are lost.
    cluster.wait_until_complete();
}
