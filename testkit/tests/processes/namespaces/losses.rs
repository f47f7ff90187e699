//! A test of packet loss, both between the hosts and within each host.

use super::{
    cluster::{ALL, BURST, Cluster, RATE},
    host::Host,
};

#[test]
fn quota_and_membership_survive_thirty_percent_packet_loss() {
    let mut cluster = Cluster::start();
    cluster.hosts.iter().for_each(|host| host.lose(0.3));
    // Ten times the quota.
    let load = cluster.offer(1000 / ALL as u32, 10.0).all();
    let lost: u64 = cluster.hosts.iter().map(Host::lost).sum();
    assert!(lost > 0, "the firewall rule dropped no packets");
    load.assert_like_one_bucket(&format!("{lost} packets lost"), RATE, BURST, 0.02);
    println!("{} members declared down, {} rejoined", cluster.logged("member down"), cluster.logged("rejoined"));
    // All nodes must see each other, even while packets are lost.
    cluster.wait_until_complete();
}
