//! What nodes leave behind when they close or crash.

use peerlimit::{PartitionPolicy, gossip::wire::Tag};
use peerlimit_testkit::sim::{
    network::{Cut, Link},
    play_seeds,
};

use super::{
    DAILY, PAID, Service, millis, play, secs,
    snapshots::{KEYS, busy},
};

#[test]
fn gap_of_a_crashed_node_lets_no_old_volume_undo_a_reset() {
    play("gap_of_a_crashed_node_lets_no_old_volume_undo_a_reset", |seed| {
        let mut service = busy(seed, 3, 2);
        // Both updates are urgent. No node ever gets the first one.
        service.cluster.lost_tag = Some(Tag::Deltas);
        assert!(service.cluster.spend(2, PAID, "lost", 100));
        service.run(millis(20));
        service.cluster.lost_tag = None;
        assert!(service.request(2, KEYS, 100));
        service.run(millis(20));
        service.stop(2);
        service.next_address = 2;
        service.add_node();
        service.run(secs(90));

        let file = service.close(&[1]).remove(0);
        service.correct(0);
        service.run(secs(60));
        let node = service.launch(&[Some(&file)], true)[0];
        service.await_ready(node);
        service.create_scope(node);
        service.cluster.discover(node);
        service.check_sums();
    });
}

#[test]
fn old_volume_undoes_no_reset_after_the_last_node_raises_a_quota() {
    play("old_volume_undoes_no_reset_after_the_last_node_raises_a_quota", |seed| {
        let mut service = busy(seed, 2, 2);
        // The debt limit cuts this count, so the node tries to fetch it again under a higher quota.
        (0..2).for_each(|node| service.cluster.charge_in(node, PAID, "ann", 150));
        service.run(secs(1));
        let file = service.close(&[1]).remove(0);
        service.correct(0);
        service.run(secs(60));
        service.quota = DAILY.burst(200);
        service.cluster.set_quota(0, PAID, service.quota);
        service.run(secs(1));
        service.restart(&[Some(&file)], |_| {});
        service.check_sums();
    });
}

#[test]
fn nodes_that_close_together_hand_over_to_one_that_stays() {
    play("nodes_that_close_together_hand_over_to_one_that_stays", |seed| {
        let mut service = Service::new(seed, 8, DAILY, |_| {});
        service.spend(0, 0..1, 1);
        service.run(secs(3));
        // Neither the updates nor the leave messages arrive as datagrams.
        service.cluster.link = Link::LAN.with_loss(1.0);
        (1..8).for_each(|node| service.spend(node, 0..10, 3));
        service.close(&[1, 2, 3, 4, 5, 6, 7]);
        service.check_sums();
        assert_eq!(service.cluster.stranded, [0; 0], "seed {seed}");
    });
}

#[test]
fn closing_node_waits_for_a_distant_peer() {
    play("closing_node_waits_for_a_distant_peer", |seed| {
        let mut service = Service::new(seed, 2, DAILY, |_| {});
        service.spend(0, 0..1, 1);
        service.run(secs(3));
        // The longest round trip that `Preset::Wan` is meant for.
        service.cluster.link = Link { delay: millis(250), jitter: 0.1, ..Link::LAN };
        service.cluster.lost_tag = Some(Tag::Deltas);
        service.spend(1, 0..10, 3);
        service.close(&[1]);
        service.check_sums();
        assert_eq!(service.cluster.stranded, [0; 0], "seed {seed}");
    });
}

#[test]
fn stop_of_all_nodes_reports_no_lost_updates() {
    play_seeds("stop_of_all_nodes_reports_no_lost_updates", 40, |seed, _| {
        let mut service = Service::new(seed, 5, DAILY, |_| {});
        service.run(secs(3));
        for node in 0..5 {
            service.spend(node, 0..10, 3);
            service.cluster.leave(node);
            service.cluster.run_for(millis(seed % 40) / 4);
        }
        service.cluster.run_until_true("all have closed", secs(10), |cluster| cluster.running_nodes().is_empty());
        assert_eq!(service.cluster.stranded, [0; 0], "seed {seed}");
    });
}

#[test]
fn unfinished_hand_over_is_reported_although_the_peer_answers() {
    play("unfinished_hand_over_is_reported_although_the_peer_answers", |seed| {
        for is_blocked in [false, true] {
            let mut service = Service::new(seed, 2, DAILY, |_| {});
            service.spend(0, 0..1, 1);
            service.run(secs(3));
            service.cluster.lost_tag = Some(Tag::Deltas);
            service.cluster.stream_bandwidth = 10_000.0;
            service.cluster.blocked_streams = is_blocked.then_some((1, 0));
            service.spend(1, 0..5_000, 3);
            service.close(&[1]);
            assert_eq!(service.cluster.stranded, [1], "seed {seed}, blocked: {is_blocked}");
        }
    });
}

#[test]
fn newcomers_take_no_closing_node_for_a_crashed_one() {
    play_seeds("newcomers_take_no_closing_node_for_a_crashed_one", 50, |seed, _| {
        let mut service = Service::new(seed, 6, DAILY, |config| config.on_partition = PartitionPolicy::Conservative);
        // Owners of in-flight limits linger after their first leave message, which the newcomers miss.
        (0..6).for_each(|node| service.cluster.with_slots(node, |slots, _| slots.announce()));
        service.run(secs(2));
        (0..4).for_each(|_| service.remove_oldest());
        service.run(millis(45));
        (0..5).for_each(|_| _ = service.start());
        service.run(secs(20));
        for node in service.cluster.running_nodes() {
            assert!(!service.cluster.table(node).is_reduced(), "seed {seed}: node {node}");
        }
    });
}

#[test]
fn closing_node_publishes_a_refund_that_awaits_its_admission() {
    // In a fifth of the seeds, the frame with the waiting part overtakes that with the rest of the refund.
    play_seeds("closing_node_publishes_a_refund_that_awaits_its_admission", 100, |seed, _| {
        let mut service = Service::new(seed, 3, DAILY, |_| {});
        service.spend(0, 0..1, 1);
        // This refund has no admission, so it must not cancel a later one.
        service.cluster.refund_in(1, PAID, "ann", 5);
        service.run(secs(3));
        assert!(service.cluster.spend(0, PAID, "ann", 5));
        service.spend(0, 0..10, 10);
        (0..10).for_each(|key| service.refund(1, key, 9));
        // Nor must this one.
        service.cluster.refund_in(1, PAID, "bob", 5);
        assert!(service.cluster.spend(1, PAID, "bob", 5));
        service.close(&[1]);
        service.check_sums();
        assert_eq!(["ann", "bob"].map(|key| service.cluster.remaining_in(2, PAID, key)), [95; 2]);
    });
}

#[test]
fn newcomers_never_report_a_closing_node_as_missing() {
    play_seeds("newcomers_never_report_a_closing_node_as_missing", 25, |seed, _| {
        let mut service = Service::new(seed, 4, DAILY, |_| {});
        // The newcomers get only the last leave message of a node that lingers.
        (0..4).for_each(|node| service.cluster.with_slots(node, |slots, _| slots.announce()));
        service.run(secs(2));
        (0..2).for_each(|_| service.remove_oldest());
        service.run(millis(45));
        (0..3).for_each(|_| _ = service.start());
        for _ in 0..5_000 {
            service.run(millis(1) / 10);
            for node in service.cluster.serving() {
                let problems = service.cluster.engine(node).problems(service.cluster.local(node));
                assert!(problems.is_empty(), "seed {seed}, node {node}: {problems:?}");
            }
        }
    });
}

#[test]
fn join_after_a_quick_deploy_does_not_warn_of_a_closed_node() {
    play("join_after_a_quick_deploy_does_not_warn_of_a_closed_node", |seed| {
        let mut service = Service::new(seed, 1, DAILY, |_| {});
        service.spend(0, 0..10, 10);
        let [_, closing] = [service.add_node(), service.add_node()];
        service.close(&[0]);
        let newcomer = service.start();
        service.close(&[closing]);
        service.await_ready(newcomer);
        service.create_scope(newcomer);
        service.check();
        assert!(!service.cluster.started_blind(newcomer), "seed {seed}");
    });
}

#[test]
fn cells_after_the_gap_of_a_crashed_node_reach_all_members() {
    play("cells_after_the_gap_of_a_crashed_node", |seed| {
        let mut service = Service::new(seed, 3, DAILY, |_| {});
        service.run(secs(10));
        let from = service.cluster.now;
        service.cluster.cuts.push(Cut { from, until: from + secs(1), a: vec![0], b: vec![2], one_way: true });
        service.cluster.stream_breaks = 1.0;
        // Only node 1 gets the cell of key 0. No node gets the update in between.
        for (key, loss) in [(0, 0.0), (1, 1.0), (0, 0.0)] {
            service.cluster.link.loss = loss;
            assert!(service.request(0, key, 3));
            service.run(millis(210));
        }
        service.used.remove(&1);
        service.cluster.crash(service.nodes.remove(0));
        // By then, the key is no longer hot.
        service.run(secs(3));
        service.cluster.stream_breaks = 0.0;
        service.run(secs(15));
        service.check();
    });
}
