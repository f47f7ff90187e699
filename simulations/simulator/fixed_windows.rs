//! Fixed windows of any length and start in a cluster.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use peerlimit::{Quota, Summing, Window, bucket::Start, gossip::EngineConfig};
use peerlimit_testkit::{
    log::Log,
    sim::{
        cluster::{Cluster, Contract, EXACT, Waiting},
        network::Link,
        play_seeds,
    },
};
use rand::{RngExt as _, seq::IndexedRandom as _};

/// 1 March 2027, at midnight in UTC.
pub(crate) const MARCH: Duration = secs(1_803_859_200);
const SHORT: Quota = Quota::per_fixed(100, secs(10));

pub(crate) const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

/// Starts nodes that are 1 ms apart, and lets them run for ten seconds from [`MARCH`].
pub(crate) fn start(seed: u64, size: usize, quota: Quota, tune: fn(&mut EngineConfig)) -> Cluster {
    let mut cluster = Cluster::new(seed, 3 * size, quota, Link::LAN.with_delay(Duration::from_millis(1)), tune);
    cluster.waiting_for_owners = Waiting { timeout: Duration::from_millis(200), refuses: true };
    (0..3 * size).for_each(|node| cluster.set_date(node, MARCH));
    cluster.seeds = (0..size).collect();
    (0..size).for_each(|node| cluster.start(node));
    cluster.run_for(secs(10));
    cluster
}

/// Sends 30 requests a second to random nodes, in the default scope and in the exact one. Returns the dates of the
/// admissions in the default scope, by the clocks of their nodes.
pub(crate) fn offer(cluster: &mut Cluster, time: Duration) -> Vec<Duration> {
    let (until, mut admitted) = (cluster.now + time, Vec::new());
    while cluster.now < until {
        let node = *cluster.serving().choose(&mut cluster.rng).expect("a node serves");
        if cluster.decide_on(node, ("", None, "ann"), 1).allowed {
            admitted.push(cluster.table(node).calendar().wall_at(cluster.local(node)));
        }
        cluster.request(node, "ann");
        let gap = -(1.0 - cluster.rng.random::<f64>()).ln() / 30.0;
        cluster.run_for(Duration::from_secs_f64(gap));
    }
    admitted
}

pub(crate) fn exact_admissions(cluster: &Cluster) -> Vec<Duration> {
    cluster.requests.iter().filter(|request| request.allowed).map(|request| request.date).collect()
}

pub(crate) fn always_sum(config: &mut EngineConfig) {
    config.summing = Summing::Always;
}

#[test]
fn five_nodes_keep_each_window() {
    play_seeds("five_nodes_keep_each_window", 20, |seed, _| {
        let mut cluster = start(seed, 5, SHORT, if seed % 2 == 0 { always_sum } else { |_| {} });
        cluster.run_for(secs(1));
        let [ordinary, exact] = [offer(&mut cluster, secs(58)), exact_admissions(&cluster)].map(|dates| {
            let mut windows = BTreeMap::<_, u64>::new();
            dates.iter().for_each(|date| *windows.entry(date.as_secs() / 10).or_default() += 1);
            Vec::from_iter(windows.into_values())
        });
        println!("seed {seed}: {ordinary:?}");
        assert!(ordinary.iter().all(|count| (100..=105).contains(count)), "seed {seed}: {ordinary:?}");
        assert_eq!(exact, [100; 6], "seed {seed}");
    });
}

#[test]
fn windows_of_up_to_a_minute_are_summed() {
    for (length, holders) in [(7, 1), (60, 1), (61, 5)] {
        let quota = Quota::per_fixed(800, secs(length)).starting_at(std::time::UNIX_EPOCH + MARCH + secs(9));
        let mut cluster = start(1, 5, quota.expect("a valid start"), always_sum);
        (0..5).for_each(|node| assert!(cluster.decide_on(node, ("", None, "ann"), 2).allowed));
        cluster.run_for(secs(2));
        let counts = Vec::from_iter((0..5).map(|node| cluster.level_of(node, "", "ann").1.permits()));
        assert_eq!(counts.iter().filter(|count| **count == 10).count(), holders, "{length} s: {counts:?}");
    }
}

#[test]
fn owner_with_another_length_applies_the_limit_of_the_request() {
    let mut cluster = start(1, 3, Quota::per_calendar(1_000, Window::Hour), |_| {});
    cluster.set_quota(0, EXACT, Quota::per_fixed(2, secs(120)));
    for key in ["a", "b", "c", "d", "e", "f", "g", "h"].repeat(5) {
        cluster.request(0, key);
        cluster.run_for(Duration::from_millis(50));
    }
    assert_eq!(exact_admissions(&cluster).len(), 16);
}

#[test]
fn customers_keep_their_periods_through_a_deploy_and_a_restart() {
    bill(100_000, Quota::per_calendar(100, Window::Month));
    bill(1_000, Quota::per_fixed(100, secs(3_000)));
}

/// Each customer has another start, in one of the last years. Their periods end from the second 700 to the second 2,700.
fn bill(customers: u64, quota: Quota) {
    let log = Log::default();
    let _capture = log.capture_thread();
    let mut cluster = start(1, 3, quota, |config| {
        (config.limits, config.expects_snapshots) = (EngineConfig::limits_in(64 << 20), true);
    });
    let end_of = |customer: u64| 700 + customer % 2_000;
    cluster.contract_of = Box::new(move |_, key| {
        let customer = key.parse().expect("a number");
        let years = customer / 2_000;
        let first_of_march = MARCH.as_secs() - (years * 365 + years / 4) * 86_400;
        Contract { start: Some(Start::At((first_of_march + end_of(customer)) as u32)), ..Contract::default() }
    });
    let check = |cluster: &Cluster, nodes: Range<usize>| {
        for node in nodes {
            let second = (cluster.table(node).calendar().wall_at(cluster.local(node)) - MARCH).as_secs();
            for customer in 0..customers {
                let used = if second < end_of(customer) { 1 + customer % 9 } else { 0 };
                let left = cluster.peek_quietly(node, ("", None, &customer.to_string())).remaining;
                assert_eq!(left, 100 - used, "customer {customer} on node {node} in second {second}");
            }
            assert_eq!(cluster.engine(node).problems(cluster.local(node)), []);
        }
    };
    for customer in 0..customers {
        assert!(cluster.decide_on(customer as usize % 3, ("", None, &customer.to_string()), 9).allowed);
        cluster.run_for(Duration::from_micros(100));
    }
    for customer in 0..customers {
        let target = ("", None, &*customer.to_string());
        cluster.on_terms(customer as usize % 3, target, |terms, now| _ = terms.refund(8 - customer % 9, || now));
        cluster.run_for(Duration::from_micros(100));
    }
    (0..3).for_each(|old| crate::simulator::windows::replace(&mut cluster, old, old + 3));
    check(&cluster, 3..6);

    restart_all(&mut cluster, 6..9);
    for second in [600, 1_500, 2_702] {
        cluster.run_until(secs(second));
        check(&cluster, 6..9);
    }
    // A sweep begins once a minute.
    cluster.run_for(secs(130));
    (6..9).for_each(|node| assert_eq!(cluster.table(node).stats().keys, 0));
    assert_eq!(log.take().lines().find(|line| line.contains(" WARN ") || line.contains(" ERROR ")), None);
}

/// Closes all nodes, and starts others with their snapshots.
pub(crate) fn restart_all(cluster: &mut Cluster, new: Range<usize>) {
    cluster.last_files = Some(BTreeMap::new());
    cluster.running_nodes().into_iter().for_each(|node| cluster.leave(node));
    cluster.run_for(secs(10));
    cluster.seeds = new.clone().collect();
    for (node, (_, file)) in new.zip(cluster.last_files.take().into_iter().flatten()) {
        cluster.start_with(node, [&*file.bytes]);
    }
    cluster.run_for(secs(10));
}
