//! Summing: the permits of quiet keys go to one member. Most tests count in a calendar minute, where nothing refills.

mod refunds;

use std::time::Duration;

use peerlimit::{
    PartitionPolicy, Quota, Rules, Summing, Window,
    gossip::{EngineConfig, wire::Tag},
};
use peerlimit_testkit::sim::{
    cluster::{Cluster, EXACT},
    network::{Cut, Link},
    play_seeds,
};

const NODES: usize = 8;
const MINUTE: Quota = Quota::per_calendar(800, Window::Minute);
/// A bucket that regains less than one permit in two seconds.
const BUCKET: Quota = Quota::per_minute(24).burst(10);

const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn always(config: &mut EngineConfig) {
    config.summing = Summing::Always;
}

/// Returns a cluster in the sixth second of a minute. It has addresses for as many further nodes.
fn start(seed: u64, quota: Quota, tune: fn(&mut EngineConfig)) -> Cluster {
    let mut cluster = Cluster::new(seed, 2 * NODES, quota, Link::LAN, tune);
    cluster.seeds = (0..NODES).collect();
    (0..2 * NODES).for_each(|node| cluster.set_date(node, Duration::from_secs(1_803_859_200)));
    (0..NODES).for_each(|node| cluster.start(node));
    cluster.run_for(millis(5_500));
    assert!(cluster.all_see_all());
    cluster
}

/// Requests permits at each of the nodes in turn, and waits until they are sent. Returns the admitted permits.
fn spend(cluster: &mut Cluster, nodes: &[usize], key: &str, each: u64) -> u64 {
    let mut admitted = 0;
    for node in (0..each).flat_map(|_| nodes) {
        admitted += u64::from(cluster.decide_on(*node, ("", None, key), 1).allowed);
        cluster.run_for(millis(2));
    }
    cluster.run_for(millis(300));
    admitted
}

fn count(cluster: &Cluster, node: usize, key: &str) -> u64 {
    cluster.level_of(node, "", key).1.permits()
}

fn counts(cluster: &Cluster, key: &str) -> Vec<u64> {
    cluster.serving().into_iter().map(|node| count(cluster, node, key)).collect()
}

/// Returns the summer of a key, and the other nodes.
fn roles(cluster: &Cluster, key: &str) -> (usize, Vec<usize>) {
    let summer = cluster.summer_of("", key).expect("a summer");
    (summer, cluster.serving().into_iter().filter(|node| *node != summer).collect())
}

#[test]
fn only_the_summer_has_the_sum_of_a_quiet_key() {
    play_seeds("only_the_summer_has_the_sum", 10, |seed, _| {
        let mut cluster = start(seed, MINUTE, always);
        let (summer, others) = roles(&cluster, "ann");
        spend(&mut cluster, &others, "ann", 10);
        assert_eq!(count(&cluster, summer, "ann"), 70);
        assert!(others.iter().all(|node| count(&cluster, *node, "ann") == 10), "{:?}", counts(&cluster, "ann"));

        // All members get the level at each eighth of the quota.
        spend(&mut cluster, &others, "ann", 10);
        assert!(counts(&cluster, "ann").iter().all(|count| (100..=140).contains(count)));
        assert_eq!(cluster.engine(summer).stats().cells, 0);
    });
}

#[test]
fn each_window_grants_its_quota_once() {
    play_seeds("each_window_grants_its_quota_once", 10, |seed, _| {
        let mut cluster = start(seed, MINUTE, always);
        let nodes = cluster.serving();
        for minute in 1..=2 {
            let admitted = spend(&mut cluster, &nodes, "ann", 150);
            assert!((800..=808).contains(&admitted), "{admitted} in minute {minute}");
            // These reports arrive after their window has ended.
            cluster.run_until(millis(60_000 * minute - 20));
            spend(&mut cluster, &nodes, "bob", 1);
            assert_eq!(counts(&cluster, "bob"), [0; NODES]);
        }
    });
}

/// The permits of one node cross half of the quota as deltas, so no report follows the hidden ones.
#[test]
fn sum_is_sent_when_published_permits_make_the_key_loud() {
    play_seeds("sum_is_sent_when_published_permits", 10, |seed, _| {
        let mut cluster = start(seed, MINUTE, always);
        let (_, others) = roles(&cluster, "ann");
        spend(&mut cluster, &others[..1], "ann", 90);
        assert!(cluster.decide_on(others[1], ("", None, "ann"), 400).allowed);
        cluster.run_for(millis(30));
        assert_eq!(counts(&cluster, "ann"), [490; NODES]);
    });
}

/// With this budget, one level for all members takes the time of 100 ms.
#[test]
fn level_of_a_late_report_does_not_wait_for_the_pace() {
    play_seeds("level_of_a_late_report", 10, |seed, _| {
        let mut cluster =
            start(seed, MINUTE, |config| (config.summing, config.pace.datagram_budget) = (Summing::Always, 70));
        let (_, others) = roles(&cluster, "ann");
        for (node, sum) in others.iter().zip([150, 300]) {
            assert!(cluster.decide_on(*node, ("", None, "ann"), 150).allowed);
            cluster.run_for(millis(20));
            assert_eq!(counts(&cluster, "ann"), [sum; NODES], "seed {seed}");
        }
    });
}

#[test]
fn lost_and_repeated_reports_count_once() {
    play_seeds("lost_and_repeated_reports", 10, |seed, _| {
        let mut cluster = start(seed, MINUTE, always);
        let (summer, others) = roles(&cluster, "ann");
        cluster.link = Link::LAN.with_duplicates(0.5);
        // These permits are urgent, so each node reports them at once.
        cluster.lost_tag = Some(Tag::Sums);
        for &node in &others {
            assert!(cluster.decide_on(node, ("", None, "ann"), 60).allowed);
        }
        cluster.run_for(millis(50));
        cluster.lost_tag = None;
        cluster.run_for(millis(1_000));
        assert_eq!(count(&cluster, summer, "ann"), 420);
        assert_eq!(cluster.engine(summer).stats().cells, 0);
    });
}

#[test]
fn halves_of_a_conservative_cluster_keep_to_their_shares() {
    let mut cluster = start(0, MINUTE, |config| {
        always(config);
        config.on_partition = PartitionPolicy::Conservative;
    });
    cluster.cuts.push(Cut::between(0, 59, [0, 1, 2, 3], [4, 5, 6, 7]));
    cluster.run_for(millis(20_000));
    for half in [[0, 1, 2, 3], [4, 5, 6, 7]] {
        let admitted = spend(&mut cluster, &half, "ann", 200);
        assert!((400..=404).contains(&admitted), "{admitted}");
    }
}

#[test]
fn summer_measures_a_key_by_its_plan() {
    play_seeds("summer_measures_a_key_by_its_plan", 10, |seed, _| {
        let mut cluster = start(seed, BUCKET, always);
        let rules = Rules::new().plan("pro", Quota::per_minute(240).burst(100));
        (0..NODES).for_each(|node| cluster.set_rules(node, "", &rules));
        let (summer, others) = roles(&cluster, "ann");
        let round = |cluster: &mut Cluster| {
            others.iter().for_each(|node| assert!(cluster.decide_on(*node, ("", Some("pro"), "ann"), 6).allowed));
            cluster.run_for(millis(220));
        };
        round(&mut cluster);
        assert!(count(&cluster, summer, "ann") > 40 && count(&cluster, others[0], "ann") <= 6);
        round(&mut cluster);
        assert!(counts(&cluster, "ann").iter().all(|count| (50..=84).contains(count)), "{:?}", counts(&cluster, "ann"));
    });
}

#[test]
fn sums_survive_the_replacement_of_all_nodes() {
    play_seeds("sums_survive_the_replacement", 10, |seed, _| {
        let mut cluster = start(seed, MINUTE, always);
        let (nodes, keys) = (cluster.serving(), ["ann", "bob", "cy", "dee", "eve", "fay"]);
        keys.into_iter().for_each(|key| _ = spend(&mut cluster, &nodes, key, 10));
        for old in nodes {
            cluster.seeds = cluster.serving();
            cluster.start(NODES + old);
            cluster.run_for(millis(1_500));
            cluster.leave(old);
            cluster.run_for(millis(1_500));
        }
        assert_eq!(keys.map(|key| count(&cluster, roles(&cluster, key).0, key)), [80; 6]);
    });
}

/// The members learn of the newcomers, and of the departures, in different orders.
#[test]
fn sums_survive_the_replacement_of_all_nodes_at_once() {
    play_seeds("sums_survive_the_replacement_of_all_nodes_at_once", 50, |seed, _| {
        let mut cluster = start(seed, MINUTE, always);
        let (nodes, keys) = (cluster.serving(), (0..20).map(|key| key.to_string()).collect::<Vec<_>>());
        keys.iter().for_each(|key| _ = spend(&mut cluster, &nodes, key, 10));
        let sums = |cluster: &Cluster| -> Vec<u64> {
            keys.iter().map(|key| count(cluster, roles(cluster, key).0, key)).collect()
        };
        cluster.seeds = (0..2 * NODES).collect();
        (NODES..2 * NODES).for_each(|node| cluster.start(node));
        cluster.run_for(millis(1_500));
        assert_eq!(sums(&cluster), [80; 20], "seed {seed}");
        for old in nodes {
            cluster.leave(old);
            cluster.run_for(Duration::from_micros(seed % 5 * 500));
        }
        cluster.run_for(millis(3_000));
        assert_eq!(sums(&cluster), [80; 20], "seed {seed}");
    });
}

#[test]
fn sums_wait_for_a_newcomer_that_answers_late() {
    play_seeds("sums_wait_for_a_newcomer_that_answers_late", 10, |seed, _| {
        let mut cluster = start(seed, MINUTE, always);
        let (nodes, keys) = (cluster.serving(), (0..20).map(|key| key.to_string()).collect::<Vec<_>>());
        keys.iter().for_each(|key| _ = spend(&mut cluster, &nodes, key, 10));
        cluster.lost_tag = Some(Tag::Sums);
        (NODES..2 * NODES).for_each(|node| cluster.start(node));
        cluster.run_for(millis(800));
        cluster.lost_tag = None;
        cluster.run_for(millis(2_000));
        assert!(keys.iter().all(|key| count(&cluster, roles(&cluster, key).0, key) == 80), "seed {seed}");
    });
}

/// Each of the next summers gets far more sums than a link holds at once.
#[test]
fn closing_summer_hands_over_every_sum() {
    play_seeds("closing_summer_hands_over_every_sum", 1, |seed, _| {
        let mut cluster = start(seed, MINUTE, |config| {
            always(config);
            config.limits = EngineConfig::limits_in(64 << 20);
        });
        let (summer, _) = roles(&cluster, "ann");
        // The members exchange all levels when they first learn of a scope.
        spend(&mut cluster, &(0..NODES).collect::<Vec<_>>(), "ann", 1);
        cluster.run_for(millis(4_000));
        let keys = (0..).map(|key| format!("user-{key}")).filter(|key| cluster.summer_of("", key) == Some(summer));
        let keys: Vec<String> = keys.take(60_000).collect();
        keys.iter().for_each(|key| assert!(cluster.decide_on(summer, ("", None, key), 3).allowed));
        cluster.run_for(millis(1_000));
        assert!(keys.iter().all(|key| count(&cluster, (summer + 1) % NODES, key) == 0));

        cluster.link = Link::LAN.with_loss(0.02);
        cluster.leave(summer);
        cluster.run_for(millis(4_000));
        let lost = keys.iter().filter(|key| count(&cluster, cluster.summer_of("", key).expect("a summer"), key) != 3);
        assert_eq!(lost.count(), 0);
    });
}

/// A newcomer may get a key's level from its summer, and then the same permits as cells from its host.
#[test]
fn level_and_its_cells_count_once_in_a_join() {
    play_seeds("level_and_its_cells_count_once", 25, |seed, _| {
        let mut cluster = start(seed, MINUTE, always);
        let (nodes, keys) = (cluster.serving(), ["ann", "bob", "cy", "dee", "eve", "fay"]);
        keys.into_iter().for_each(|key| _ = spend(&mut cluster, &nodes, key, 70));
        for newcomer in NODES..NODES + 4 {
            cluster.start(newcomer);
            cluster.run_for(millis(1_000));
        }
        for key in keys {
            assert!(counts(&cluster, key).iter().all(|count| *count <= 565), "{:?}", counts(&cluster, key));
        }
    });
}

#[test]
fn permits_that_are_lost_after_a_level_still_count() {
    play_seeds("permits_that_are_lost_after_a_level", 10, |seed, _| {
        let mut cluster = start(seed, MINUTE, always);
        let (_, others) = roles(&cluster, "ann");
        let spend_and_wait = |cluster: &mut Cluster, node: usize, permits, time| {
            assert!(cluster.decide_on(others[node], ("", None, "ann"), permits).allowed);
            cluster.run_for(millis(time));
        };
        spend(&mut cluster, &others, "bob", 1);
        cluster.run_for(millis(4_000));
        spend_and_wait(&mut cluster, 0, 390, 300);
        spend_and_wait(&mut cluster, 1, 100, 3_000);
        cluster.lost_tag = Some(Tag::DeltasWithQuotas);
        spend_and_wait(&mut cluster, 1, 100, 30);
        assert!(counts(&cluster, "ann").contains(&490));
        cluster.lost_tag = None;
        spend_and_wait(&mut cluster, 1, 100, 30);
        assert_eq!(counts(&cluster, "ann"), [690; NODES]);
    });
}

#[test]
fn crash_of_a_summer_loses_less_than_an_eighth_of_a_window() {
    play_seeds("crash_of_a_summer", 10, |seed, _| {
        let mut cluster = start(seed, MINUTE, always);
        let (summer, others) = roles(&cluster, "ann");
        let before = spend(&mut cluster, &others, "ann", 40);
        cluster.crash(summer);
        // The crash is not detected before the quota is spent.
        let admitted = before + spend(&mut cluster, &others, "ann", 150);
        assert!((800..900).contains(&admitted), "{admitted}");
    });
}

#[test]
fn node_publishes_to_all_while_it_cannot_reach_the_summer() {
    play_seeds("node_publishes_to_all_while", 10, |seed, _| {
        let mut cluster = start(seed, MINUTE, always);
        let (summer, others) = roles(&cluster, "ann");
        cluster.cuts.push(Cut { one_way: true, ..Cut::between(0, 8, [others[0]], [summer]) });
        spend(&mut cluster, &others[..1], "ann", 20);
        cluster.run_for(millis(400));
        assert_eq!(count(&cluster, others[1], "ann"), 20);

        cluster.run_until(millis(12_000));
        spend(&mut cluster, &others[..1], "ann", 20);
        assert_eq!([summer, others[1]].map(|node| count(&cluster, node, "ann")), [40, 20]);
    });
}

#[test]
fn permits_count_although_the_summer_lacks_their_scope() {
    play_seeds("permits_count_although_the_summer_lacks", 10, |seed, _| {
        let mut cluster = start(seed, MINUTE, |config| {
            always(config);
            config.pace.anti_entropy_interval = Duration::from_secs(60);
        });
        cluster.create_scope(0, "late", MINUTE);
        let key =
            (0..100).map(|key| key.to_string()).find(|key| cluster.summer_of("late", key) != Some(0)).expect("a key");
        let summer = cluster.summer_of("late", &key).expect("a summer");
        assert!(cluster.decide_on(0, ("late", None, &key), 70).allowed);
        cluster.run_for(millis(1_500));
        // The next permits do not wait for that summer again.
        let published = cluster.engine(0).log().own_version();
        assert!(cluster.decide_on(0, ("late", None, &key), 70).allowed);
        cluster.run_for(millis(220));
        assert!(cluster.engine(0).log().own_version() > published);
        cluster.create_scope(summer, "late", MINUTE);
        cluster.run_for(millis(300));
        assert_eq!(cluster.level_of(summer, "late", &key).1.permits(), 140);
    });
}

#[test]
fn slow_quotas_and_exact_scopes_are_not_summed() {
    play_seeds("slow_quotas_and_exact_scopes", 5, |seed, _| {
        for quota in [Quota::per_minute(2).burst(100), Quota::per_calendar(100, Window::Hour)] {
            let mut cluster = start(seed, quota, always);
            spend(&mut cluster, &[0, 1], "ann", 1);
            assert_eq!(counts(&cluster, "ann"), [2; NODES], "{quota}");
        }
        let mut cluster = start(seed, BUCKET, always);
        cluster.request(0, "ann");
        cluster.run_for(millis(300));
        assert!((0..NODES).all(|node| cluster.level_of(node, EXACT, "ann").1.permits() == 1));
    });
}

#[test]
fn one_member_without_summing_turns_it_off_for_all() {
    play_seeds("one_member_without_summing", 5, |seed, _| {
        let mut cluster = start(seed, MINUTE, always);
        cluster.tune = Box::new(|config| config.summing = Summing::Off);
        cluster.start(NODES);
        cluster.run_for(millis(2_000));
        spend(&mut cluster, &[0, 1], "ann", 3);
        assert_eq!(counts(&cluster, "ann"), [6; NODES + 1]);

        cluster.leave(NODES);
        cluster.run_for(millis(3_000));
        assert!((0..NODES).all(|node| cluster.engine(node).stats().is_summing));
    });
}

#[test]
fn summing_follows_the_pressure_without_flapping() {
    let mut cluster = start(0, Quota::per_second(100), |config| config.pace.datagram_budget = 70);
    let mut keys = 0..;
    // The budget of a node carries 550 updates a second. Returns whether the node was summing in each second.
    let mut load = |cluster: &mut Cluster, per_second: u32, seconds: u32| -> Vec<bool> {
        let second = |_| {
            for key in keys.by_ref().take(per_second as usize) {
                assert!(cluster.spend(0, "", &key.to_string(), 1));
                cluster.run_for(Duration::from_secs(1) / per_second);
            }
            cluster.engine(0).stats().is_summing
        };
        (0..seconds).map(second).collect()
    };
    assert_eq!(load(&mut cluster, 120, 10), [false; 10]);
    assert_eq!(load(&mut cluster, 400, 3)[1..], [true; 2]);
    assert_eq!(load(&mut cluster, 120, 40), [true; 40]);
    let calm = load(&mut cluster, 40, 40);
    assert_eq!((&calm[..29], &calm[35..]), (&[true; 29][..], &[false; 5][..]));
    assert_eq!(cluster.overload, None);
}

#[test]
fn summer_keeps_its_sums_when_it_loads_all_levels() {
    play_seeds("summer_keeps_its_sums_when_it_loads", 25, |seed, _| {
        let mut cluster =
            start(seed, MINUTE, |config| (config.summing, config.limits.max_cells) = (Summing::Always, 64));
        cluster.add_scope("daily", Quota::per_day(100));
        let (summer, others) = roles(&cluster, "ann");
        spend(&mut cluster, &others[..4], "ann", 20);
        assert!(cluster.spend(others[0], "daily", "bob", 10));
        cluster.run_for(millis(2_000));
        // The summer misses a refund, and more updates than the logs hold.
        let (from, until) = (cluster.now, cluster.now + millis(700));
        cluster.cuts.push(Cut { from, until, a: vec![summer], b: others.clone(), one_way: false });
        cluster.refund_in(others[0], "daily", "bob", 4);
        (0..200).for_each(|key| assert!(cluster.spend(others[0], "daily", &key.to_string(), 1)));
        cluster.run_for(millis(10_000));
        assert_eq!(cluster.remaining_in(summer, "daily", "bob"), 94);
        assert_eq!(count(&cluster, summer, "ann"), 80);
    });
}

#[test]
fn bucket_of_a_minute_is_summed_as_the_setting_says() {
    for quota in [Quota::per_minute(60), Quota::per_minute(49)] {
        let mut cluster = start(0, quota, always);
        let (summer, others) = roles(&cluster, "ann");
        spend(&mut cluster, &others, "ann", 2);
        assert_eq!([summer, others[0]].map(|node| count(&cluster, node, "ann")), [14, 2], "{quota}");

        let mut cluster = start(0, quota, |_| {});
        spend(&mut cluster, &others, "ann", 2);
        assert_eq!(counts(&cluster, "ann"), [14; NODES], "{quota}");
    }
}

#[test]
fn member_that_does_not_sum_knows_what_its_count_may_lack() {
    let mut cluster = start(0, MINUTE, |_| {});
    let may_lack = |cluster: &mut Cluster| -> Vec<u64> {
        let of = |node| cluster.on_terms(node, ("", None, "ann"), |terms, now| terms.may_lack(30, now));
        (0..NODES).map(of).collect()
    };
    cluster.tune = Box::new(always);
    cluster.start(NODES);
    cluster.run_for(millis(2_000));
    assert_eq!(may_lack(&mut cluster), [0; NODES]);
    spend(&mut cluster, &[NODES], "ann", 30);
    assert_eq!(may_lack(&mut cluster), [370; NODES]);
    cluster.run_for(millis(122_000));
    assert_eq!(may_lack(&mut cluster), [0; NODES]);
}

#[test]
fn join_sends_no_quiet_keys_to_all_members() {
    let mut cluster = start(0, Quota::per_minute(100), always);
    for (node, key) in (0..NODES).flat_map(|node| (0..500).map(move |key| (node, key))) {
        assert!(cluster.spend(node, "", &key.to_string(), 1));
    }
    cluster.start(NODES);
    cluster.run_for(millis(1_000));
    assert_eq!((cluster.serving().len(), cluster.engine(0).stats().cells), (NODES + 1, 0));
}
