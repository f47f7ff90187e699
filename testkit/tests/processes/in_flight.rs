//! Three processes that share an in-flight limit of 2, while they are replaced, paused and killed.
//!
//! `PEERLIMIT_RUNS` sets how often the test runs; the default is 1.

use std::{env, thread::sleep, time::Duration};

use crate::{
    loopback::cluster,
    node_process::{Node, eventually},
};

/// Failures are detected sooner than by default, which shortens the test.
const SETTINGS: [&str; 4] = ["--probe-interval", "500ms", "--suspicion-timeout", "2s"];
const KEYS: u64 = 12;

/// The beginning (+1) and the end (-1) of each operation, with its key and time.
#[derive(Default)]
struct Operations(Vec<(u64, u64, i32)>);

impl Operations {
    fn record(&mut self, lines: impl IntoIterator<Item = String>) {
        for line in lines.into_iter().take_while(|line| !line.starts_with("worked ")) {
            let numbers: Vec<u64> = line.split([' ', '=']).filter_map(|word| word.parse().ok()).collect();
            let [key, from, to] = numbers[..] else { panic!("{line:?}") };
            self.0.extend([(key, from, 1), (key, to, -1)]);
        }
    }

    fn finish(&mut self, node: &Node) {
        self.record(std::iter::repeat_with(|| node.line()));
    }

    /// Returns the most operations of one key that ran at a time.
    fn peak(&mut self) -> Option<i32> {
        self.0.sort_unstable();
        let add = |running: &mut i32, (.., change): &(u64, u64, i32)| {
            *running += change;
            Some(*running)
        };
        self.0.iter().scan(0, add).max()
    }
}

fn work(node: &mut Node, seconds: u32) {
    node.send_command(&format!("slots work {KEYS} 2 {seconds}"));
}

/// Requests one slot of each of some keys with a limit of 1. Returns how many the node got.
fn hold(node: &mut Node, prefix: &str) -> u64 {
    (0..KEYS).filter(|key| node.ask(&format!("slots hold {prefix}{key} 1")) == "held").count() as u64
}

fn hold_all(node: &mut Node, prefix: &str) {
    (0..KEYS)
        .for_each(|key| eventually("the slot is free", || node.ask(&format!("slots hold {prefix}{key} 1")) == "held"));
}

#[test]
fn limit_holds_in_a_deploy_a_pause_and_a_crash() {
    let runs = env::var("PEERLIMIT_RUNS").map_or(1, |text| text.parse().expect("PEERLIMIT_RUNS is a number"));
    for _ in 0..runs {
        let [mut old, mut crashing, mut staying] = cluster(3, &SETTINGS).try_into().ok().unwrap();
        let mut operations = Operations::default();
        hold_all(&mut staying, "kept");
        hold_all(&mut crashing, "crashed");
        for _ in 0..100 {
            assert_eq!([old.ask("slots hold sequential 1"), old.ask("slots release")], ["held", "released 1"]);
        }
        hold_all(&mut old, "closed");

        [(&mut old, 1), (&mut crashing, 60), (&mut staying, 5)].into_iter().for_each(|(node, time)| work(node, time));
        let mut new = Node::start(&[&SETTINGS[..], &["--peer", &staying.addr]].concat());
        assert_eq!(new.ask("ready"), "ready");
        work(&mut new, 5);
        operations.finish(&old);
        old.end_input();
        assert!(old.wait().success());
        new.signal("STOP");
        sleep(Duration::from_millis(300));
        new.signal("CONT");
        sleep(Duration::from_millis(300));
        operations.record(crashing.kill());
        [&staying, &new].into_iter().for_each(|node| operations.finish(node));
        assert_eq!(operations.peak(), Some(2));
        println!("in flight: {} operations, at most 2 at a time", operations.0.len() / 2);

        ["crashed", "closed"].into_iter().for_each(|prefix| hold_all(&mut new, prefix));
        assert_eq!(hold(&mut new, "kept"), 0, "slots must outlast their owners");
        assert_eq!(staying.ask("slots release"), format!("released {KEYS}"));
        hold_all(&mut new, "kept");
    }
}
