//! Calendar windows in a cluster whose wall clocks differ. Each window is compared with one central count.

use std::{collections::BTreeMap, sync::LazyLock, time::Duration};

use peerlimit::{Quota, Rules, Window};
use peerlimit_testkit::sim::{
    cluster::{Cluster, Waiting},
    network::Link,
    play_seeds,
};
use rand::{RngExt as _, seq::IndexedRandom as _};

const LIMIT: u64 = 20;
const MONTHLY: Quota = Quota::per_calendar(LIMIT, Window::Month);
/// 1 March 2027, at midnight in UTC.
const MARCH: Duration = secs(1_803_859_200);
const DAY: Duration = secs(24 * 60 * 60);
const ADDRESSES: usize = 12;

static NAMES: LazyLock<Vec<String>> = LazyLock::new(|| (0..2_000).map(|at| format!("user-{at}")).collect());

const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

/// Starts three nodes that count in `quota`, and lets them run for six seconds. Their clocks then show `date`.
fn start(seed: u64, quota: Quota, link: Link, date: Duration) -> Cluster {
    let mut cluster = Cluster::new(seed, ADDRESSES, quota, link, |_| {});
    (0..ADDRESSES).for_each(|node| cluster.set_date(node, date - secs(6)));
    cluster.seeds = vec![0, 1, 2];
    (0..3).for_each(|node| cluster.start(node));
    cluster.run_for(secs(6));
    cluster
}

fn spend(cluster: &mut Cluster, node: usize, user: usize, cost: u64) -> bool {
    cluster.decide_on(node, ("", None, &NAMES[user]), cost).allowed
}

fn remaining(cluster: &mut Cluster, node: usize, user: usize) -> u64 {
    cluster.peek_on(node, ("", None, &NAMES[user])).remaining
}

/// Spends a different part of each user's quota, on changing nodes.
fn spend_parts(cluster: &mut Cluster, users: usize) {
    for user in 0..users {
        assert!(spend(cluster, user % 3, user, user as u64 % LIMIT + 1));
    }
    cluster.run_for(secs(3));
}

fn assert_parts(cluster: &mut Cluster, node: usize, users: usize) {
    for user in 0..users {
        assert_eq!(remaining(cluster, node, user), LIMIT - 1 - user as u64 % LIMIT, "user {user} on node {node}");
    }
}

pub(crate) fn replace(cluster: &mut Cluster, old: usize, new: usize) {
    cluster.seeds = cluster.running_nodes();
    cluster.start(new);
    cluster.run_until_true("the node is ready", secs(60), |cluster| cluster.serving().contains(&new));
    cluster.leave(old);
    cluster.run_for(secs(6));
}

/// Sends requests to an exact scope for eight seconds around the Unix time `instant`, with clocks two seconds apart.
/// `resets` is whether a window ends at that instant.
fn cross(name: &str, quota: Quota, instant: Duration, resets: bool) {
    play_seeds(name, 10, |seed, _| {
        let mut cluster = Cluster::new(seed, 3 + seed as usize % 3, quota, Link::LAN, |_| {});
        cluster.waiting_for_owners = Waiting { timeout: Duration::from_millis(200), refuses: seed % 2 == 0 };
        for node in 0..cluster.size() {
            let ahead = if node < 2 { node as u64 * 2_000 } else { cluster.rng.random_range(0..2_000) };
            cluster.set_date(node, instant - secs(11) + Duration::from_millis(ahead));
            cluster.start(node);
        }
        cluster.run_for(secs(6));
        for _ in 0..4_000 {
            // The users with low numbers exceed their quota, and the others stay below it.
            let user = cluster.rng.random_range(0..100_usize).pow(2) / 100 * cluster.rng.random_range(1..3);
            let node = *cluster.serving().choose(&mut cluster.rng).expect("a node serves");
            cluster.request(node, &NAMES[user]);
            let gap = Duration::from_micros(cluster.rng.random_range(0..4_000));
            cluster.run_for(gap);
        }
        cluster.run_for(secs(1));
        assert!(cluster.pending.is_empty());
        let mut windows = BTreeMap::<_, [u64; 2]>::new();
        for request in &cluster.requests {
            let [asked, admitted] = windows.entry((request.key, resets && request.date >= instant)).or_default();
            (*asked, *admitted) = (*asked + 1, *admitted + u64::from(request.allowed));
        }
        for (window, [asked, admitted]) in &windows {
            assert_eq!(*admitted, LIMIT.min(*asked), "seed {seed}: {window:?} had {asked} requests");
        }
        let over = windows.values().filter(|[asked, _]| *asked > LIMIT).count();
        assert!(over > 20 && over < windows.len(), "{over} of {} windows are over the quota", windows.len());
    });
}

#[test]
fn exact_windows_hold_across_the_end_of_a_day() {
    cross("end_of_a_day", Quota::per_calendar(LIMIT, Window::Day), MARCH + DAY, true);
}

#[test]
fn exact_windows_hold_across_the_end_of_a_month() {
    cross("end_of_a_month", MONTHLY, MARCH, true);
    cross("end_of_a_month", MONTHLY, MARCH + DAY, false);
    let bought = MONTHLY.starting_at(std::time::UNIX_EPOCH + MARCH + secs(54_321)).expect("a valid start");
    cross("end_of_a_month", bought, MARCH + secs(54_321), true);
}

#[test]
fn exact_windows_hold_across_daylight_saving_time() {
    let berlin = |window| Quota::per_calendar(LIMIT, window).in_time_zone("Europe/Berlin").expect("a known zone");
    // Berlin's clocks change at 01:00 UTC on 28 March and on 31 October 2027.
    let [spring, autumn] = [27, 244].map(|days| MARCH + DAY * days + secs(3_600));
    for change in [spring, autumn] {
        cross("daylight_saving", berlin(Window::Day), change, false);
        cross("daylight_saving", berlin(Window::Hour), change, true);
    }
    cross("daylight_saving", berlin(Window::Day), spring + secs(21 * 3_600), true);
    cross("daylight_saving", berlin(Window::Day), autumn + secs(22 * 3_600), true);
}

#[test]
fn counts_survive_refunds_a_pause_and_a_deploy_with_loss() {
    play_seeds("counts_survive", 5, |seed, _| {
        let mut cluster = start(seed, MONTHLY, Link::LAN.with_loss(0.1), MARCH + DAY);
        cluster.freeze(2);
        for user in 0..2_000 {
            assert!(spend(&mut cluster, user % 2, user, LIMIT));
        }
        cluster.run_for(secs(2));
        for (user, name) in NAMES.iter().enumerate() {
            let unused = LIMIT - 1 - user as u64 % LIMIT;
            cluster.on_terms(user % 2, ("", None, name), |terms, now| _ = terms.refund(unused, || now));
        }
        cluster.run_for(secs(1));
        cluster.thaw(2);
        cluster.run_for(secs(10));
        (0..3).for_each(|old| replace(&mut cluster, old, old + 3));
        cluster.run_for(secs(200));
        (3..6).for_each(|node| assert_parts(&mut cluster, node, 2_000));
    });
}

#[test]
fn past_window_frees_its_memory_on_all_nodes() {
    let mut cluster = start(1, MONTHLY, Link::LAN, MARCH - secs(100));
    spend_parts(&mut cluster, 2_000);
    cluster.run_for(secs(95));
    assert!((0..3).all(|node| cluster.table(node).stats().keys == 2_000));
    // A sweep begins once a minute.
    cluster.run_for(secs(70));
    assert!((0..3).all(|node| cluster.table(node).stats().keys == 0));
    assert_eq!(remaining(&mut cluster, 0, 19), LIMIT);
}

#[test]
fn clock_far_ahead_wipes_no_counts() {
    let mut cluster = start(1, MONTHLY, Link::LAN, MARCH + DAY);
    spend_parts(&mut cluster, 100);
    cluster.set_date(0, MARCH + DAY * 400);
    assert!(spend(&mut cluster, 0, 0, LIMIT));
    cluster.run_for(secs(200));
    // The node is outvoted by now.
    assert_parts(&mut cluster, 0, 100);
    assert!(cluster.engine(1).peers(cluster.local(1)).iter().any(|peer| peer.clock_skew > DAY * 398));
    assert_parts(&mut cluster, 1, 100);
    cluster.set_date(0, MARCH + DAY + secs(210));
    assert_parts(&mut cluster, 0, 100);
}

#[test]
fn node_that_starts_with_a_wrong_clock_passes_counts_on() {
    for wrong in [secs(60), MARCH + DAY * 4_000] {
        let mut cluster = start(1, MONTHLY, Link::LAN, MARCH + DAY);
        spend_parts(&mut cluster, 100);
        cluster.set_date(3, wrong);
        replace(&mut cluster, 0, 3);
        assert!(!spend(&mut cluster, 3, 0, LIMIT));
        cluster.run_for(secs(200));
        [1, 2].into_iter().for_each(|node| cluster.leave(node));
        cluster.run_for(secs(200));
        cluster.seeds = vec![3];
        cluster.start(4);
        cluster.run_for(secs(6));
        assert_parts(&mut cluster, 4, 100);
        cluster.set_date(3, MARCH + DAY + secs(420));
        assert_parts(&mut cluster, 3, 100);
    }
}

#[test]
fn clocks_that_are_all_set_back_grant_no_second_quota() {
    for started in [MARCH - secs(10), MARCH + secs(20)] {
        let mut cluster = start(1, MONTHLY, Link::LAN, started);
        assert!(spend(&mut cluster, 0, 0, LIMIT));
        cluster.run_for(secs(200));
        assert_eq!(spend(&mut cluster, 1, 0, LIMIT), started < MARCH);
        for step in 0..20 {
            if step < 3 {
                cluster.set_date(step, MARCH - secs(100 - 10 * step as u64));
            }
            cluster.run_for(secs(10));
            assert!((0..3).all(|node| !spend(&mut cluster, node, 0, 1)));
        }
    }
}

#[test]
fn plan_keeps_its_count_on_nodes_without_its_rules() {
    let mut cluster = start(1, Quota::per_second(5), Link::LAN, MARCH + DAY);
    let rules = Rules::new().plan("pro", MONTHLY).assign(&NAMES[0], "pro");
    cluster.set_rules(0, "", &rules);
    assert!(spend(&mut cluster, 0, 0, 7));
    cluster.run_for(secs(3));
    assert_eq!(remaining(&mut cluster, 1, 0), 5, "a count is no token bucket");
    (0..3).for_each(|old| replace(&mut cluster, old, old + 3));
    cluster.set_rules(5, "", &rules);
    assert_eq!(remaining(&mut cluster, 5, 0), LIMIT - 7);
}

#[test]
fn exact_count_survives_the_crash_of_its_owner() {
    play_seeds("crash_of_its_owner", 5, |seed, _| {
        let once = Quota::per_calendar(1, Window::Day);
        let mut cluster = Cluster::new(seed, 3, once, Link::LAN, |_| {});
        cluster.waiting_for_owners = Waiting { timeout: Duration::from_millis(200), refuses: true };
        (0..3).for_each(|node| cluster.set_date(node, MARCH));
        (0..3).for_each(|node| cluster.start(node));
        cluster.run_for(secs(6));
        for name in &NAMES[..300] {
            cluster.request(0, name);
            cluster.run_for(Duration::from_micros(100));
        }
        cluster.crash(0);
        let granted = cluster.requests.iter().filter(|request| request.allowed).count();
        cluster.run_for(secs(30));
        NAMES[..310].iter().for_each(|name| cluster.request(1, name));
        cluster.run_for(secs(1));
        let mut passed: Vec<_> = cluster.requests.iter().filter(|it| it.allowed).map(|it| it.key).collect();
        passed.sort_unstable();
        assert!(granted > 100 && passed.len() > granted, "{granted} of {}", passed.len());
        assert!(passed.windows(2).all(|pair| pair[0] != pair[1]), "seed {seed}");
    });
}
