//! Tests that nodes of the last release and of the working tree form one cluster, during a rolling upgrade and a
//! rollback. Run them with `.ci/upgrade`.
//!
//! Each step replaces one of three nodes under load, and then uses the cluster in several ways. No permit refills
//! meanwhile, so the test knows the exact level of every bucket. It checks all of them, on all nodes.
#![allow(clippy::disallowed_methods, reason = "tests")]

mod cluster;
mod process;

use std::{env, fs};

use cluster::{Cluster, Group, SIZE};
use process::Version;

#[test]
fn upgrade_and_rollback_without_a_secret() {
    upgrade_and_roll_back(false);
}

#[test]
fn upgrade_and_rollback_with_a_secret() {
    upgrade_and_roll_back(true);
}

#[test]
fn snapshot_repeats_no_admission_and_undoes_no_refund_of_released_nodes() {
    let file = env::temp_dir().join(format!("peerlimit-upgrade-{}", std::process::id()));
    let mut cluster = Cluster::start("snapshot", Version::Released, false);
    cluster.stop(0);
    cluster.join(Version::Current, Some(&file));
    let groups = ["default", "named"].map(|scope| Group { scope, name: "saved".to_owned(), keys: 200 });
    for group in &groups {
        assert_eq!(decide_on_all(&cluster, group, 10), SIZE as u64 * group.keys);
        cluster.record(group, SIZE as i64 * 10);
    }
    cluster.await_counts();
    cluster.stop(SIZE - 1);
    refund_on_all(&mut cluster, &groups[1], 5);
    cluster.join(Version::Current, Some(&file));
    cluster.await_exchanges();
    cluster.await_counts();
    cluster.assert_no_failures();
    drop(cluster);
    fs::remove_file(file).unwrap();
}

#[test]
fn current_nodes_share_a_calendar_window_beside_a_released_node() {
    let mut cluster = Cluster::start("calendar", Version::Released, false);
    cluster.has_new_frames = true;
    (1..SIZE).for_each(|step| cluster.replace_oldest(Version::Current, step));
    let group = Group { scope: "calendar", name: "plan".to_owned(), keys: 200 };
    for node in &cluster.nodes[1..] {
        assert_eq!(node.ask(&format!("decide {group} 30")), group.keys.to_string());
    }
    // The released node misses these updates, and must still get the later ones.
    admissions_and_refunds_add_up(&mut cluster);
    cluster.replace_oldest(Version::Current, SIZE);
    cluster.await_exchanges();
    cluster.record(&group, 60);
    cluster.await_counts();
    cluster.assert_no_failures();
}

fn upgrade_and_roll_back(sealed: bool) {
    let mut cluster = Cluster::start("upgrade", Version::Released, sealed);
    use_cluster(&mut cluster, 0);
    for (step, version) in (1..).zip([[Version::Current; SIZE], [Version::Released; SIZE]].concat()) {
        cluster.replace_oldest(version, step);
        use_cluster(&mut cluster, step);
    }
    // Further exchanges must not change any count.
    cluster.await_exchanges();
    cluster.await_counts();
    cluster.assert_no_failures();
}

fn use_cluster(cluster: &mut Cluster, step: usize) {
    admissions_and_refunds_add_up(cluster);
    nodes_share_one_limit(cluster, step);
    owners_decide_exactly(cluster, step);
    current_nodes_share_slots(cluster, step);
}

/// Each node admits and refunds for the same keys in every step, so their counts pass through both versions.
fn admissions_and_refunds_add_up(cluster: &mut Cluster) {
    let users = Group { scope: "default", name: "user".to_owned(), keys: 2_000 };
    let teams = Group { scope: "named", name: "team".to_owned(), keys: 200 };
    for (group, permits) in [(&users, 1), (&teams, 4)] {
        assert_eq!(decide_on_all(cluster, group, permits), SIZE as u64 * group.keys, "{group:?}");
        cluster.record(group, SIZE as i64 * permits);
    }
    // A refund has no effect on a node that has not received the admission yet.
    cluster.await_counts();
    refund_on_all(cluster, &teams, 1);
}

/// The nodes take turns to request 40 of 100 permits, so the third node must refuse.
fn nodes_share_one_limit(cluster: &mut Cluster, step: usize) {
    let group = Group { scope: "default", name: format!("limit-{step}"), keys: 20 };
    let request = format!("decide {group} 40");
    for turn in 0..2 {
        assert_eq!(cluster.nodes[turn].ask(&request), group.keys.to_string(), "{}", cluster.nodes[turn]);
        cluster.record(&group, 40);
        cluster.await_counts();
    }
    assert_eq!(cluster.nodes[2].ask(&request), "0", "{}", cluster.nodes[2]);
}

/// All nodes request 60 of 100 permits at once. If they agree on the owner of each key, exactly one is admitted.
fn owners_decide_exactly(cluster: &mut Cluster, step: usize) {
    let group = Group { scope: "exact", name: format!("voucher-{step}"), keys: 100 };
    assert_eq!(decide_on_all(cluster, &group, 60), group.keys, "{group:?}");
    cluster.record(&group, 60);
    cluster.await_counts();
    refund_on_all(cluster, &group, 10);
}

/// All nodes that know in-flight limits request the only slot of each key. Older nodes must not disturb them.
fn current_nodes_share_slots(cluster: &Cluster, step: usize) {
    let hold = |group: &str| -> Vec<u64> {
        let answers = ask_all(cluster, &format!("hold {group} 100"));
        answers.iter().filter(|answer| *answer != "unsupported").map(|slots| slots.parse().unwrap()).collect()
    };
    let slots = hold(&format!("export-{step}"));
    assert_eq!(slots.len(), step.min(2 * SIZE - step));
    assert!(slots.is_empty() || slots.iter().sum::<u64>() == 100, "{slots:?}");
    // The first upgraded node keeps these slots while their keys move, until it is rolled back.
    let is_free = step == 1 || step == SIZE + 1;
    if step <= SIZE + 1 {
        assert_eq!(hold("kept").iter().sum::<u64>(), if is_free { 100 } else { 0 }, "step {step}");
    }
}

/// Requests permits for each key on all nodes at once. Returns the number of admitted requests.
fn decide_on_all(cluster: &Cluster, group: &Group, permits: i64) -> u64 {
    let answers = ask_all(cluster, &format!("decide {group} {permits}"));
    answers.iter().map(|admitted| admitted.parse::<u64>().unwrap()).sum()
}

/// Refunds permits to each key on all nodes at once, and waits until each node has applied all refunds.
fn refund_on_all(cluster: &mut Cluster, group: &Group, permits: i64) {
    ask_all(cluster, &format!("refund {group} {permits}"));
    cluster.record(group, cluster.nodes.len() as i64 * -permits);
    cluster.await_counts();
}

fn ask_all(cluster: &Cluster, command: &str) -> Vec<String> {
    cluster.nodes.iter().for_each(|node| node.send(command));
    cluster.nodes.iter().map(|node| node.receive()).collect()
}
