//! Processes that all stop at once, and start again from their snapshots.
//!
//! `PEERLIMIT_RUNS` sets the number of kills; the default is 2.

use std::{
    env,
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use peerlimit_testkit::scratch::Scratch;
use rand::{RngExt, SeedableRng, rngs::StdRng};

use crate::node_process::{NODE, Node, eventually};

const MONTHLY: &str = "10000 per calendar month";

fn launch(folder: &Scratch, file: &str, interval: &str, peers: &[Node]) -> Node {
    let file = folder.0.join(file);
    let mut args = vec!["--rate", MONTHLY, "--memory", "96"];
    args.extend(["--snapshot", file.to_str().unwrap(), "--snapshot-interval", interval]);
    args.extend(peers.iter().flat_map(|node| ["--peer", &node.addr]));
    Node::start(&args)
}

/// Starts nodes with the snapshots `files`, one after the other, and waits until all are ready.
fn start(folder: &Scratch, files: &[&str], interval: &str) -> Vec<Node> {
    let mut nodes: Vec<Node> = Vec::new();
    for file in files {
        nodes.push(launch(folder, file, interval, &nodes));
    }
    nodes.iter_mut().for_each(|node| assert_eq!(node.ask("ready"), "ready"));
    nodes
}

/// Spreads the users over the nodes.
fn fill(nodes: &mut [Node], users: usize) {
    let step = nodes.len();
    nodes.iter_mut().enumerate().for_each(|(first, node)| node.send_command(&format!("fill {first} {users} {step}")));
    nodes.iter().for_each(|node| assert_eq!(node.line(), "fill refused=0"));
}

fn terminate(mut nodes: Vec<Node>) {
    nodes.iter().for_each(|node| node.signal("TERM"));
    nodes.iter_mut().for_each(|node| assert!(node.wait().success()));
}

fn await_exact_counts(nodes: &mut [Node], users: usize) {
    for node in nodes {
        eventually("the node has all keys", || node.number("stats", "keys") >= users as u64);
        assert_eq!(node.ask(&format!("audit {users}")), "audit fewer=0 more=0");
    }
}

fn survive_sigterm(users: usize) {
    let folder = Scratch::new();
    let mut nodes = start(&folder, &["a", "b", "c"], "30s");
    // The signal follows at once, so the nodes have not received all updates of each other.
    fill(&mut nodes, users);
    for files in [&["a", "b", "c"][..], &["new", "c", "a", "other"], &["other"]] {
        terminate(nodes);
        let begin = Instant::now();
        nodes = start(&folder, files, "30s");
        let ready = begin.elapsed();
        await_exact_counts(&mut nodes, users);
        println!("{users} users, snapshots {files:?}: ready after {ready:.1?}, all counts exact");
    }
    // A snapshot from a cluster that is still running.
    for _ in 0..2 {
        let begin = Instant::now();
        let mut second = [launch(&folder, "second", "30s", &nodes)];
        assert_eq!(second[0].ask("ready"), "ready");
        println!("joined after {:.1?}", begin.elapsed());
        await_exact_counts(&mut second, users);
        terminate(second.into());
    }
}

#[test]
fn every_count_survives_sigterm_of_all_nodes() {
    survive_sigterm(10_000);
}

#[test]
#[ignore = "takes a minute"]
fn million_counts_survive_sigterm_of_all_nodes() {
    survive_sigterm(1_000_000);
}

/// The last `open` users have a reservation, which their nodes settle after the signal.
fn settle_at_sigterm(users: usize, open: usize) {
    let folder = Scratch::new();
    let mut nodes = start(&folder, &["a", "b", "c"], "30s");
    fill(&mut nodes, users - open);
    for node in &mut nodes {
        // The logs cannot hold a million updates.
        eventually("the node has all keys", || node.ask(&format!("audit {}", users - open)) == "audit fewer=0 more=0");
    }
    for (turn, node) in nodes.iter_mut().enumerate() {
        assert_eq!(node.ask(&format!("reserve {} {users} 3", users - open + turn)), "reserve refused=0");
    }
    // Some reservations have reached the peers, and others have not.
    eventually("a reservation has arrived", || nodes[2].number("stats", "keys") > (users - open / 2) as u64);
    terminate(nodes);
    let mut nodes = start(&folder, &["c", "a", "b"], "30s");
    for node in &mut nodes {
        eventually("every count is exact", || node.ask(&format!("audit {users}")) == "audit fewer=0 more=0");
    }
}

#[test]
fn reservations_that_are_settled_at_sigterm_stay_settled() {
    settle_at_sigterm(10_000, 6_000);
}

#[test]
#[ignore = "takes a minute"]
fn million_counts_with_reservations_survive_sigterm() {
    settle_at_sigterm(1_000_000, 30_000);
}

#[test]
fn full_disk_keeps_the_last_good_file() {
    let folder = Scratch::new();
    let mut nodes = start(&folder, &["a"], "30s");
    fill(&mut nodes, 10);
    terminate(nodes);

    // With a limit on the size of files, a write fails in the middle of the snapshot.
    let mut command = Command::new("sh");
    command.args(["-c", r#"trap '' XFSZ; ulimit -f 8; exec "$@""#, "sh"]).arg(NODE);
    command.args(["--rate", MONTHLY, "--snapshot"]).arg(folder.0.join("a"));
    let mut node = Node::spawn(command.stderr(Stdio::piped()));
    assert_eq!(node.ask("fill 0 5000 1"), "fill refused=0");
    assert_eq!(node.ask("close"), "closed");
    eventually("the failure is logged", || node.logged("cannot save a snapshot") == 1);
    assert_eq!(folder.names(), ["a"]);
    await_exact_counts(&mut start(&folder, &["a"], "30s"), 10);
}

#[test]
fn kill_of_all_nodes_forgets_only_unsaved_counts() {
    const USERS: usize = 20_000;
    const FILES: [&str; 3] = ["a", "b", "c"];
    let kills = env::var("PEERLIMIT_RUNS").map_or(2, |text| text.parse().expect("PEERLIMIT_RUNS is a number"));
    let (folder, mut rng) = (Scratch::new(), StdRng::seed_from_u64(0));
    let mut nodes = start(&folder, &FILES, "1s");
    fill(&mut nodes, USERS);
    terminate(nodes);
    nodes = start(&folder, &FILES, "1s");
    let (mut during_saves, mut longest_loss) = (0, Duration::ZERO);
    for kill in 0..kills {
        // Each node admits requests for a key of its own, and for one that all share. These are the times of the answers.
        let (keys, mut admitted) = (FILES.map(|node| format!("{kill}{node}")), [const { Vec::new() }; 3]);
        let end = Instant::now() + Duration::from_millis(rng.random_range(0..1_500));
        while Instant::now() < end && admitted[0].len() < 3_000 {
            for ((node, key), times) in nodes.iter_mut().zip(&keys).zip(&mut admitted) {
                assert!(node.ask(&format!("check {key}")).contains("allowed=true"));
                times.push(Instant::now());
                assert!(node.ask(&format!("check {kill}")).contains("allowed=true"));
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        let saved_at =
            |node: &mut Node| Instant::now() - Duration::from_millis(node.number("stats", "snapshot_age_ms") + 2);
        let saved_at: Vec<_> = nodes.iter_mut().map(saved_at).collect();
        let is_saving = || folder.names().len() > FILES.len();
        if kill % 3 == 0 {
            // Idle nodes write no file.
            eventually("a node is saving", || {
                assert!(nodes[0].ask(&format!("check {kill}busy")).contains("allowed=true"));
                is_saving()
            });
        }
        nodes.iter_mut().for_each(|node| _ = node.kill());
        during_saves += u32::from(is_saving());

        nodes = start(&folder, &FILES, "1s");
        await_exact_counts(&mut nodes, USERS);
        for node in &mut nodes {
            let mut used = |key: &str| 10_000 - node.number(&format!("peek {key}"), "remaining") as usize;
            assert!(used(&kill.to_string()) <= 3 * admitted[0].len(), "a shared key was charged twice");
        }
        for (((node, key), times), saved_at) in nodes.iter_mut().zip(&keys).zip(&admitted).zip(saved_at) {
            let used = 10_000 - node.number(&format!("peek {key}"), "remaining") as usize;
            let saved = times.partition_point(|time| *time < saved_at);
            assert!((saved..=times.len()).contains(&used), "{used} used, {saved} saved, {} admitted", times.len());
            longest_loss =
                longest_loss.max(times.get(used).map_or(Duration::ZERO, |lost| times[times.len() - 1] - *lost));
        }
    }
    println!("{kills} kills, {during_saves} during a save; at most {longest_loss:.0?} forgotten");
}
