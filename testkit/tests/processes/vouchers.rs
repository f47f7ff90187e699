//! Processes that redeem vouchers while they are replaced, paused, closed or killed. No voucher may pass twice.
//!
//! `PEERLIMIT_RUNS` sets how often each test runs; the default is 1.

use std::{collections::BTreeSet, env, thread::sleep, time::Duration};

use crate::{
    loopback::cluster,
    node_process::{Node, eventually},
};

/// Failures are detected sooner than by default, which shortens the tests.
const SETTINGS: [&str; 8] =
    ["--rate", "1/d", "--exact", "1s", "--probe-interval", "500ms", "--suspicion-timeout", "2s"];
/// Vouchers per second. Each node tries all of them, at about the same time.
const RATE: u32 = 1_000;

/// The vouchers that have passed.
#[derive(Default)]
struct Ledger {
    passed: BTreeSet<String>,
    /// The prefix and the number of the vouchers of each round.
    rounds: Vec<(String, u32)>,
}

impl Ledger {
    /// Has the nodes try a new set of vouchers for some seconds.
    fn begin(&mut self, nodes: &mut [Node], seconds: u32) {
        let (prefix, count) = (format!("round{}-", self.rounds.len()), seconds * RATE);
        nodes.iter_mut().for_each(|node| node.send_command(&format!("each {prefix} {count} {RATE}")));
        self.rounds.push((prefix, count));
    }

    fn record(&mut self, lines: impl IntoIterator<Item = String>) {
        for line in lines.into_iter().take_while(|line| !line.starts_with("each ")) {
            assert!(line.starts_with("admitted "), "{line:?}");
            assert!(self.passed.insert(line.clone()), "{line} twice");
        }
    }

    fn finish(&mut self, nodes: &[Node]) {
        nodes.iter().for_each(|node| self.record(std::iter::repeat_with(|| node.line())));
    }

    /// Tries all vouchers again on each node, once the cluster has recovered. Returns the share that never passed.
    fn close(mut self, name: &str, nodes: &mut [Node]) -> f64 {
        let size = nodes.len();
        eventually("all nodes see each other", || nodes.iter_mut().all(|node| node.members().len() == size));
        for (prefix, count) in self.rounds.clone() {
            nodes.iter_mut().for_each(|node| node.send_command(&format!("each {prefix} {count} {}", 5 * RATE)));
            self.finish(nodes);
        }
        let issued: usize = self.rounds.iter().map(|(_, count)| *count as usize).sum();
        println!("{name}: none twice, {} of {issued} lost", issued - self.passed.len());
        1.0 - self.passed.len() as f64 / issued as f64
    }
}

fn repeat(run: impl Fn(Vec<Node>, Ledger)) {
    let runs = env::var("PEERLIMIT_RUNS").map_or(1, |text| text.parse().expect("PEERLIMIT_RUNS is a number"));
    (0..runs).for_each(|_| run(cluster(3, &SETTINGS), Ledger::default()));
}

#[test]
fn no_voucher_passes_twice_in_a_rolling_deploy() {
    repeat(|mut nodes, mut ledger| {
        let mut timeouts = 0;
        for _ in 0..3 {
            let mut old = nodes.remove(0);
            ledger.begin(&mut nodes, 2);
            let mut new = Node::start(&[&SETTINGS[..], &["--peer", &nodes[0].addr]].concat());
            assert_eq!(new.ask("ready"), "ready");
            ledger.rounds.pop();
            ledger.begin(std::slice::from_mut(&mut new), 2);
            nodes.push(new);
            sleep(Duration::from_millis(300));
            timeouts += old.number("stats", "owner_timeouts");
            old.end_input();
            assert!(old.wait().success());
            ledger.finish(&nodes);
        }
        timeouts += nodes.iter_mut().map(|node| node.number("stats", "owner_timeouts")).sum::<u64>();
        println!("deploy: {timeouts} of {} requests timed out", 18 * RATE);
        assert!(ledger.close("deploy", &mut nodes) <= 0.001);
    });
}

#[test]
fn no_voucher_passes_twice_after_a_pause() {
    repeat(|mut nodes, mut ledger| {
        ledger.begin(&mut nodes, 2);
        sleep(Duration::from_millis(500));
        nodes[2].signal("STOP");
        sleep(Duration::from_millis(500));
        nodes[2].signal("CONT");
        ledger.finish(&nodes);

        // The second pause lasts until the other nodes have taken over the keys, and have admitted them.
        ledger.begin(&mut nodes, 1);
        sleep(Duration::from_millis(300));
        nodes[2].signal("STOP");
        ledger.finish(&nodes[..2]);
        eventually("the paused node is down", || nodes[..2].iter_mut().all(|node| node.members().len() == 2));
        ledger.rounds.pop();
        ledger.begin(&mut nodes[..2], 1);
        ledger.finish(&nodes[..2]);
        nodes[2].signal("CONT");
        ledger.finish(&nodes[2..]);
        assert!(ledger.close("pause", &mut nodes) <= 0.05);
    });
}

#[test]
fn no_voucher_passes_twice_after_a_kill() {
    repeat(|mut nodes, mut ledger| {
        ledger.begin(&mut nodes, 2);
        sleep(Duration::from_millis(700));
        ledger.record(nodes.remove(0).kill());
        ledger.finish(&nodes);
        assert!(ledger.close("kill", &mut nodes) <= 0.05);
    });
}

#[test]
fn closed_node_admits_no_voucher() {
    repeat(|mut nodes, mut ledger| {
        let mut closed = [nodes.remove(0)];
        assert_eq!(closed[0].ask("close"), "closed");
        ledger.begin(&mut closed, 1);
        ledger.finish(&closed);
        assert_eq!(ledger.passed.len(), 0);
        assert_eq!(ledger.close("close", &mut nodes), 0.0);
    });
}
