//! In-flight limits in crashes, pauses and partitions.

use std::time::Duration;

use peerlimit::{InFlightStatus, PartitionPolicy, gossip::WhenSilent};
use peerlimit_testkit::sim::network::{Cut, Link};
use rand::{RngExt as _, seq::IndexedRandom as _};

use super::{Figures, Service, State, millis, play, secs};

impl Service {
    fn cut(&mut self, a: Vec<usize>, b: Vec<usize>, time: Duration) {
        let from = self.cluster.now;
        self.cluster.cuts.push(Cut { from, until: from + time, a, b, one_way: false });
    }

    /// Returns how long it takes until `node` has got a slot of `key`.
    fn time_to_acquire(&mut self, node: usize, key: usize) -> Duration {
        let begin = self.cluster.now;
        while self.acquire(node, key..key + 1) == 0 {
            assert!(self.cluster.now - begin < secs(30), "the slot is never free");
            self.run(millis(10));
        }
        self.cluster.now - begin
    }

    /// Waits until the members have found each other again. Then checks that the limit is exact once more.
    fn recover(mut self) -> Figures {
        while !self.cluster.all_see_all() {
            self.run(millis(100));
        }
        // No operation takes longer than this.
        self.run(secs(2));
        let during = std::mem::take(&mut self.figures.peak);
        self.run(secs(2));
        let figures = self.finish();
        assert!(figures.peak <= 2, "after the recovery: {figures:?}");
        Figures { peak: during, ..figures }
    }
}

#[test]
fn limit_holds_when_owners_crash() {
    let run = |seed, link| {
        let mut service = Service::start(seed, 10, link, |_| {});
        service.add_crowd();
        for restarts in [true, false] {
            service.run(secs(1));
            // An owner may crash just after a node has joined, and may restart before its peers notice.
            service.add_node();
            let time = millis(service.cluster.rng.random_range(0..40));
            service.run(time);
            let claims = |node: &usize| service.cluster.engine(*node).slot_claims();
            let owner = service.cluster.running_nodes().into_iter().max_by_key(claims).expect("nodes are running");
            service.crash(owner);
            service.run(millis(500));
            if restarts {
                service.start_node(owner);
            }
        }
        while !service.cluster.all_see_all() {
            service.run(millis(100));
        }
        service.run(secs(1));
        service.finish()
    };
    play("limit_holds_when_owners_crash", run, |figures| figures.peak == 2 && figures.timed_out > 0);
}

#[test]
fn limit_holds_in_random_faults() {
    let run = |seed, link| {
        let mut service = Service::start(seed, 5, link, |_| {});
        service.add_crowd();
        for _ in 0..20 {
            let (nodes, rng) = (service.open_nodes(), &mut service.cluster.rng);
            let (node, time) = (*nodes.choose(rng).expect("nodes are running"), millis(rng.random_range(0..700)));
            match rng.random_range(0..8) {
                0 | 1 if nodes.len() > 3 => _ = service.draining.insert(node),
                2 if nodes.len() > 3 => service.crash(node),
                3 | 4 => service.cluster.freeze(node),
                _ => _ = service.add_node(),
            }
            service.run(time);
            service.cluster.thaw(node);
        }
        service.finish()
    };
    play("limit_holds_in_random_faults", run, |figures| figures.peak == 2);
}

#[test]
fn slots_of_a_crashed_node_are_free_once_it_is_down() {
    const KEYS: usize = 40;
    let run = |seed, link| {
        let mut service = Service::start(seed, 10, link, |_| {});
        service.habits.limit = 1;
        // The node also owns some of these keys.
        assert_eq!(service.acquire(0, 0..KEYS), KEYS);
        service.crash(0);
        service.run(secs(2));
        assert_eq!(service.acquire(1, 0..KEYS), 0, "the node is not down yet");
        service.cluster.run_until_true("the crash is detected", secs(20), |cluster| cluster.all_see_all());
        // Together with the timeout and the steps above, this is less than a second.
        service.run(millis(600));
        assert_eq!(service.acquire(1, 0..KEYS), KEYS);
        service.figures
    };
    play("slots_of_a_crashed_node_are_free_once_it_is_down", run, |_| true);
}

#[test]
fn slots_of_a_closed_node_are_free_at_once() {
    const KEYS: usize = 40;
    let run = |seed, link: super::Link| {
        let mut service = Service::start(seed, 10, link, |_| {});
        (service.habits.limit, service.habits.timeout) = (1, secs(1));
        assert_eq!(service.acquire(0, 0..KEYS), KEYS);
        service.cluster.leave(0);
        service.run(millis(if link.loss == 0.0 { 3 } else { 200 }));
        assert_eq!(service.acquire(1, 0..KEYS), KEYS);
        service.figures
    };
    play("slots_of_a_closed_node_are_free_at_once", run, |_| true);
}

#[test]
fn lost_release_heals() {
    let run = |seed: u64, link| {
        let mut service = Service::start(seed, 10, link, |_| {});
        service.habits.limit = 1;
        for key in 0..3 {
            assert_eq!(service.acquire(0, key..key + 1), 1);
            service.cut(vec![0], (1..10).collect(), millis(500));
            service.release(0, key);
            let time = service.time_to_acquire(1, key);
            assert!(time < secs(2), "{time:?}");
            service.run(secs(3));
        }
        service.figures
    };
    play("lost_release_heals", run, |_| true);
}

#[test]
fn limit_holds_in_pauses_that_are_not_taken_for_a_crash() {
    let run = |seed, link: Link| {
        let mut service = Service::start(seed, 5, link, |_| {});
        service.add_crowd();
        for (node, length) in [300, 1_500].into_iter().enumerate() {
            service.run(secs(1));
            service.cluster.freeze(node);
            service.run(millis(length));
            service.cluster.thaw(node);
        }
        service.run(secs(5));
        // With loss, the peers rarely do take a pause for a crash. The paused node's slots then count on top.
        let was_down = link.loss > 0.0 && service.cluster.members_lost != 0;
        let figures = service.finish();
        assert!(figures.peak == 2 || was_down, "seed {seed}: {figures:?}");
        figures
    };
    play("limit_holds_in_pauses_that_are_not_taken_for_a_crash", run, |figures| (2..=4).contains(&figures.peak));
}

#[test]
fn long_pause_adds_only_the_slots_of_the_paused_node() {
    let run = |seed, link| {
        let mut service = Service::start(seed, 5, link, |_| {});
        service.add_crowd();
        service.run(secs(1));
        service.cluster.freeze(0);
        // Grants that the callers have not collected yet count as held.
        let of_paused = |key| service.clients.iter().filter(|of| of.key == key && of.node() == Some(0)).count();
        let most = (0..10).map(of_paused).max().unwrap_or(0).min(2) as u32;
        service.run(secs(9));
        service.cluster.thaw(0);
        let figures = service.recover();
        assert!(figures.peak <= 2 + most, "{figures:?}, and the node held {most}");
        figures
    };
    play("long_pause_adds_only_the_slots_of_the_paused_node", run, |_| true);
}

#[test]
fn slots_count_again_when_their_node_returns() {
    const KEYS: usize = 40;
    let run = |seed, link| {
        let mut service = Service::start(seed, 5, link, |_| {});
        (service.habits.limit, service.habits.timeout) = (1, secs(10));
        assert_eq!(service.acquire(0, 0..KEYS), KEYS);
        service.cluster.freeze(0);
        service.cluster.run_for(secs(15));
        service.cluster.thaw(0);
        service.cluster.run_until_true("the node is back", secs(60), |cluster| cluster.all_see_all());
        service.run(secs(1));
        assert_eq!(service.acquire(1, 0..KEYS), 0);
        (0..KEYS).for_each(|key| service.release(0, key));
        service.running.resize(KEYS, 0);
        service.finish()
    };
    play("slots_count_again_when_their_node_returns", run, |_| true);
}

#[test]
fn each_part_of_a_partition_keeps_the_limit() {
    let run = |seed, link| {
        let mut service = Service::start(seed, 5, link, |_| {});
        service.add_crowd();
        service.run(secs(1));
        service.cut(vec![0, 1], vec![2, 3, 4], secs(10));
        service.run(secs(10));
        service.recover()
    };
    play("each_part_of_a_partition_keeps_the_limit", run, |figures| figures.peak <= 4);
}

#[test]
fn minority_grants_no_slots_under_the_majority_policy() {
    let run = |seed, link| {
        let mut service = Service::start(seed, 5, link, |config| config.on_partition = PartitionPolicy::Majority);
        service.add_crowd();
        service.run(secs(1));
        service.cut(vec![0, 1], vec![2, 3, 4], secs(10));
        service.run(secs(8));
        let granted = service.figures.granted;
        for _ in 0..20 {
            service.run(millis(100));
            assert!(!service.clients.iter().any(|client| matches!(client.state, State::Running { node: 0 | 1, .. })));
        }
        assert!(service.figures.granted > granted, "the majority must continue");
        service.recover()
    };
    // The operations of the minority end before the majority takes over.
    play("minority_grants_no_slots_under_the_majority_policy", run, |figures| figures.peak == 2);
}

#[test]
fn default_policy_keeps_granting_while_an_owner_is_silent() {
    let run = |seed, link| {
        let mut service = Service::start(seed, 3, link, |_| {});
        service.habits.when_silent = WhenSilent::Decide;
        (0..40).for_each(|key| service.add_client(key, Some(1)));
        service.run(secs(1));
        service.crash(0);
        service.run(secs(2));
        assert_eq!(service.figures.busy, 0);
        let status = |service: &Service| service.cluster.slots(1).status(service.cluster.time_at(1));
        assert_eq!(status(&service), InFlightStatus::OwnerTimeouts);
        service.habits.pause = 1_000..2_000;
        service.run(secs(18));
        assert_eq!(status(&service), InFlightStatus::Normal);
        service.finish()
    };
    play("default_policy_keeps_granting_while_an_owner_is_silent", run, |of| of.busy == 0 && of.timed_out > 0);
}
