//! Situations that resemble a loss of counts, but are none. No node may warn.

use peerlimit::{Rules, Window};
use peerlimit_testkit::log::Log;

use super::{partitions::partition, restarts::forgetful, snapshots::with_snapshots, *};

#[test]
fn cells_of_an_ended_window_cause_no_partial_merge() {
    play("cells_of_an_ended_window_cause_no_partial_merge", |seed| {
        let mut service = Service::new(seed, 2, Quota::per_calendar(100, Window::Minute), |config| {
            (config.limits.max_cells, config.key_ttl) = (100, secs(20));
        });
        (0..2).for_each(|node| service.cluster.set_date(node, secs(1_803_859_200)));
        // Both logs overflow. Their last cells outlast the counts, because a member lacks them.
        partition(&mut service, secs(200), |service| {
            for key in 0..400 {
                assert!(service.cluster.decide_on(key % 2, (PAID, None, &key.to_string()), 10).allowed);
            }
        });
        assert!(service.cluster.all_see_all(), "seed {seed}");
        assert_eq!(service.partial_merges(), 0, "seed {seed}");
    });
}

#[test]
fn forgotten_file_without_updates_causes_no_partial_merge() {
    play("forgotten_file_without_updates_causes_no_partial_merge", |seed| {
        let mut service = Service::new(seed, 2, DAILY, forgetful);
        service.spend(0, 0..50, 10);
        service.close(&[0]);
        service.run(secs(100));
        // This file has levels, but no run with an update.
        let idle = service.add_node();
        let file = service.close(&[idle]).remove(0);
        // Once a later run is forgotten too, that of the file counts as forgotten.
        let last = service.add_node();
        service.spend(last, 50..51, 1);
        (0..50).for_each(|key| service.refund(1, key, 4));
        service.close(&[last]);
        service.run(secs(100));
        service.cluster.tune = Box::new(with_snapshots);
        service.restart(&[Some(&file)], |_| {});
        service.check_sums();
    });
}

#[test]
fn rules_that_change_on_all_nodes_at_once_cause_no_warning() {
    play("rules_that_change_on_all_nodes_at_once_cause_no_warning", |seed| {
        let log = Log::default();
        let _capture = log.capture_thread();
        let mut service = Service::new(seed, 3, DAILY, |_| {});
        let rules = Rules::new().quota_for("0", DAILY.burst(300));
        service.cluster.set_rules(0, PAID, &rules);
        // Node 1 decides without the rule, so it suspects that it has cut the level. New nodes inherit that.
        for node in 0..2 {
            assert!(service.cluster.decide_on(node, (PAID, None, "0"), 3).allowed);
            service.run(secs(1));
        }
        service.close(&[0, 2]);
        (0..2).for_each(|_| _ = service.add_node());
        service.nodes.iter().for_each(|node| service.cluster.set_rules(*node, PAID, &rules));
        service.run(secs(10));
        assert!(service.nodes.iter().all(|node| service.cluster.level_of(*node, PAID, "0").1.permits() == 6));
        assert!(!log.text().contains("WARN"), "seed {seed}: {}", log.text());
    });
}
