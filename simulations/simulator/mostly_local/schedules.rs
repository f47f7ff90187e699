//! Scripted clients that aim at the weak points of recalls: priorities, plans, refunds, and unusual settings.

use peerlimit::{Preset, Quota, Rules};
use peerlimit_testkit::sim::play_some_or_all;

use super::*;

const NODES: usize = 10;
/// No permit returns during a test.
const PERIODS: [&str; 4] = ["1d", "fixed 1h", "sliding 1h", "calendar month"];

/// Calls `client` with a new cluster of each kind of quota, and the owner of [`KEY`].
fn play(name: &str, limit: u64, tune: fn(&mut Cluster), client: impl Fn(&mut Cluster, usize, &str) + Sync) {
    play_some_or_all(name, [4, 40], |seed, _| {
        let period = PERIODS[seed as usize % 4];
        let mut cluster = start(seed, NODES, &format!("{limit} per {period}"), Mode::MostlyLocal, tune);
        let owner = owner_of(&mut cluster, KEY);
        cluster.run_for(millis(seed * 37));
        client(&mut cluster, owner, period);
    });
}

/// Drains the owner with requests that keep `keep`, while all nodes take their shares. Returns all admissions so far.
fn flood(cluster: &mut Cluster, owner: usize, plan: Option<&str>, keep: u64) -> u64 {
    (0..400).for_each(|_| _ = cluster.call(owner, plan, KEY, Op::Decide { keep }));
    for _ in 0..4 {
        cluster.serving().into_iter().for_each(|node| send(cluster, node, 20));
        cluster.run_for(cluster.link.delay);
    }
    cluster.run_for(secs(2));
    admitted(cluster, KEY)
}

#[test]
fn priority_hides_no_limit() {
    for (limit, keep, used) in [(100, 1, 0), (100, 10, 45), (100, 15, 65), (100, 15, 45), (20, 4, 0), (40, 1, 0)] {
        play(
            "priority_hides_no_limit",
            limit,
            |_| {},
            |cluster, owner, period| {
                send(cluster, owner, used);
                cluster.run_for(secs(2));
                assert_eq!(flood(cluster, owner, None, keep), limit, "{period}, keep {keep} after {used}");
            },
        );
    }
}

#[test]
fn low_priority_leaves_its_permits_despite_unpublished_shares() {
    play(
        "low_priority_leaves_its_permits",
        100,
        |_| {},
        |cluster, owner, period| {
            (0..NODES).for_each(|node| send(cluster, node, 2));
            (0..100).for_each(|_| _ = cluster.call(owner, None, KEY, Op::Decide { keep: 60 }));
            cluster.run_for(secs(1));
            assert_eq!(admitted(cluster, KEY), 40, "{period}");
        },
    );
}

#[test]
fn smaller_plan_on_the_same_key_adds_at_most_the_reserve() {
    for (plan, used) in [(95, 0), (85, 45), (85, 65), (75, 50)] {
        play(
            "smaller_plan_on_the_same_key",
            100,
            |_| {},
            |cluster, owner, period| {
                let rules = Rules::new().plan("free", format!("{plan} per {period}").parse().expect("a valid quota"));
                (0..NODES).for_each(|node| cluster.set_rules(node, EXACT, &rules));
                send(cluster, owner, used);
                cluster.run_for(secs(2));
                let admitted = flood(cluster, owner, Some("free"), 0);
                println!("| {period} | a plan of {plan}, after {used} | {admitted} |");
                assert!((100..=105).contains(&admitted), "{period}: {admitted}");
            },
        );
    }
}

#[test]
fn refund_reopens_no_share_behind_the_owner() {
    for pause in [0, 5, 250, 400, 2_000] {
        play(
            "refund_reopens_no_share_behind_the_owner",
            100,
            |_| {},
            |cluster, owner, period| {
                send(cluster, owner, 90);
                cluster.run_for(secs(2));
                // The owner now relies on the count, which closes the shares.
                send(cluster, owner, 1);
                cluster.call_for(owner, None, KEY, Op::Refund, 80);
                cluster.run_for(millis(pause));
                cluster.requests.clear();
                assert_eq!(flood(cluster, owner, None, 0), 89, "{period}, after {pause} ms");
            },
        );
    }
}

#[test]
fn new_quota_ends_the_trust_in_a_count() {
    for (from, used, to) in [(100, 80, 200), (200, 30, 100)] {
        play(
            "new_quota_ends_the_trust_in_a_count",
            from,
            |_| {},
            |cluster, owner, period| {
                send(cluster, owner, used);
                cluster.run_for(secs(2));
                send(cluster, owner, 1);
                let quota: Quota = format!("{to} per {period}").parse().expect("a valid quota");
                (0..NODES).for_each(|node| cluster.set_quota(node, EXACT, quota));
                cluster.run_for(millis(20));
                assert_eq!(flood(cluster, owner, None, 0), to, "{period}");
            },
        );
    }
}

#[test]
fn mixed_costs_get_only_the_quota() {
    play(
        "mixed_costs_get_only_the_quota",
        100,
        |_| {},
        |cluster, owner, period| {
            let mut costs = std::collections::HashMap::new();
            for step in 0..60 {
                let node = if step % 3 == 0 { owner } else { cluster.rng.random_range(0..NODES) };
                let cost = cluster.rng.random_range(1..=if node == owner { 30 } else { 5 });
                costs.insert(cluster.call_for(node, None, KEY, Op::Decide { keep: 0 }, cost), cost);
                let pause = [0, 0, 0, 1, 310][cluster.rng.random_range(0..5)];
                cluster.run_for(millis(pause));
            }
            cluster.run_for(secs(1));
            let permits: u64 = cluster.requests.iter().filter(|of| of.allowed).map(|of| costs[&of.ticket]).sum();
            assert!((96..=100).contains(&permits), "{period}: {permits}");
        },
    );
}

#[test]
fn other_intervals_and_a_full_table_keep_the_quota() {
    let settings: [fn(&mut Cluster); 4] = [
        |cluster| cluster.tune = Box::new(|config| config.pace.sync_interval = secs(1)),
        |cluster| cluster.tune = Box::new(|config| config.pace.sync_interval = millis(20)),
        |cluster| {
            with_delay(150_000)(cluster);
            cluster.tune = Box::new(|config| config.pace = Preset::Wan.pace());
        },
        |cluster| cluster.tune = Box::new(|config| config.limits.max_keys = 256),
    ];
    for (place, tune) in settings.into_iter().enumerate() {
        play("other_intervals_and_a_full_table_keep_the_quota", 100, tune, |cluster, owner, period| {
            spray(cluster, EXACT, 20_000, millis(30), |cluster| KEYS[cluster.rng.random_range(0..2_000)]);
            for _ in 0..cluster.rng.random_range(0..4) {
                (0..NODES).filter(|node| *node != owner).for_each(|node| send(cluster, node, 1));
                let pause = [0, 0, 15, 40][cluster.rng.random_range(0..4)];
                cluster.run_for(millis(pause));
            }
            assert_eq!(flood(cluster, owner, None, 0), 100, "{period}, settings {place}");
        });
    }
}

#[test]
fn end_of_a_window_grants_only_the_next_quota() {
    for quota in ["100 per fixed 10s", "100 per sliding 10s"] {
        let admitted = BOTH.map(|mode| {
            let mut cluster = start(1, NODES, quota, mode, |_| {});
            ambush(&mut cluster, KEY);
            spray(&mut cluster, EXACT, 1_000, secs(25), |_| KEY);
            cluster.run_for(secs(1));
            admitted(&cluster, KEY)
        });
        assert_eq!(admitted, [300; 2], "{quota}");
    }
}

/// While a datagram waits for the recall of one key, a second key in it reaches its reserve.
#[test]
fn datagram_waits_for_one_recall_only() {
    let mut cluster = start(1, NODES, "100 per fixed 1h", Mode::MostlyLocal, with_delay(10_000));
    let owner = owner_of(&mut cluster, KEY);
    let other = *KEYS.iter().find(|key| owner_of(&mut cluster, key) == owner).expect("the owner has further keys");
    let [sender, silent] = [1, 2].map(|step| (owner + step) % NODES);
    // Without this member's answer, each recall takes three eighths of the timeout.
    cluster.freeze(silent);
    let tickets = cluster.call_together(sender, &[(KEY, 80), (other, 10)]);
    cluster.run_for(cluster.waiting_for_owners.timeout / 4);
    cluster.call_for(owner, None, other, Op::Decide { keep: 0 }, 65);
    cluster.run_for(secs(1));
    let longest = cluster.waiting_for_owners.timeout * 3 / 8 + cluster.link.delay * 3;
    let answers: Vec<_> = cluster.requests.iter().filter(|request| tickets.contains(&request.ticket)).collect();
    assert!(answers.len() == 2 && answers.iter().all(|of| of.allowed && of.waited <= longest), "{answers:?}");
    assert_eq!(cluster.engine(owner).stats().recalls, 2);
    assert_eq!(cluster.peek_quietly(sender, (EXACT, None, other)).remaining, 25);
}
