//! Parallel bursts on one key, as a client sends them that attacks a small quota. `docs/accuracy.md` has the table.

use std::{sync::Mutex, time::Duration};

use peerlimit::Quota;
use peerlimit_testkit::sim::{
    cluster::{Cluster, Waiting},
    network::Link,
    play_some_or_all,
};
use rand::RngExt as _;

use crate::simulator::fixed_windows::{MARCH, secs};

const NODES: usize = 5;
const BURSTS: u64 = 10;
const REQUESTS_IN_BURST: u64 = 1_000;
/// The time between two requests of a burst: 20,000 a second.
const GAP: Duration = Duration::from_micros(50);
/// The time from one burst to the next. It covers a minute and the lag of a sliding window, so a central limiter of each
/// kind admits its whole quota in each burst.
const INTERVAL: Duration = secs(70);

/// The numbers of admitted requests in one run.
struct Admitted {
    first_burst: u64,
    ordinary: u64,
    exact: u64,
    mostly_local: u64,
}

fn start(seed: u64, nodes: usize, quota: Quota, delay: Duration) -> Cluster {
    start_with(seed, nodes, quota, delay, false)
}

/// The exact scope is mostly local, or else refuses after a timeout.
fn start_with(seed: u64, nodes: usize, quota: Quota, delay: Duration, is_mostly_local: bool) -> Cluster {
    let mut cluster = Cluster::new(seed, nodes, quota, Link::LAN.with_delay(delay), |_| {});
    // Five round trips.
    cluster.waiting_for_owners = Waiting { timeout: 10 * delay, refuses: !is_mostly_local };
    cluster.is_mostly_local = is_mostly_local;
    (0..nodes).for_each(|node| cluster.set_date(node, MARCH));
    (0..nodes).for_each(|node| cluster.start(node));
    // With this offset, no burst crosses the end of a fixed window.
    cluster.run_for(secs(15));
    cluster
}

/// Sends a request to the exact scope and to the ordinary scope. Returns whether the ordinary scope admits it.
fn request(cluster: &mut Cluster, node: usize) -> bool {
    cluster.request(node, "ann");
    cluster.decide_on(node, ("", None, "ann"), 1).allowed
}

fn exact_admissions(cluster: &Cluster) -> u64 {
    cluster.requests.iter().filter(|request| request.allowed).count() as u64
}

/// Returns what the ordinary scope admits of each burst, and what the exact scope admits in all.
fn send_bursts(mut cluster: Cluster) -> ([u64; BURSTS as usize], u64) {
    let mut bursts = [0; BURSTS as usize];
    for admitted in &mut bursts {
        let next = cluster.now + INTERVAL;
        for _ in 0..REQUESTS_IN_BURST {
            let node = cluster.rng.random_range(0..cluster.size());
            *admitted += u64::from(request(&mut cluster, node));
            cluster.run_for(GAP);
        }
        cluster.run_until(next);
    }
    (bursts, exact_admissions(&cluster))
}

fn kinds(limit: u32) -> [Quota; 3] {
    ["1m", "fixed 1m", "sliding 1m"].map(|period| format!("{limit} per {period}").parse().expect("a valid quota"))
}

#[test]
fn only_a_bucket_takes_back_an_excess() {
    println!("| quota | one-way delay | first burst | bucket | fixed | sliding | mostly local | exact |");
    for (limit, delay) in [(100, 1), (5, 1), (100, 20)] {
        let delay = Duration::from_millis(delay);
        let central = BURSTS * u64::from(limit);
        let runs = Mutex::new(Vec::new());
        play_some_or_all("only_a_bucket_takes_back_an_excess", [1, 10], |seed, _| {
            let run = kinds(limit).map(|quota| {
                let (bursts, exact) = send_bursts(start(seed, NODES, quota, delay));
                let (_, mostly_local) = send_bursts(start_with(seed, NODES, quota, delay, true));
                let ordinary = bursts.iter().sum();
                assert!((central..=NODES as u64 * central).contains(&ordinary), "seed {seed}, {quota}: {ordinary}");
                assert_eq!((exact, mostly_local), (central, central), "seed {seed}, {quota}");
                let (alone, _) = send_bursts(start(seed, 1, quota, delay));
                assert_eq!(alone.iter().sum::<u64>(), central, "seed {seed}, {quota}");
                Admitted { first_burst: bursts[0], ordinary, exact, mostly_local }
            });
            let [bucket, fixed, sliding] = run.each_ref().map(|admitted| admitted.ordinary);
            assert!(bucket < fixed.min(sliding), "seed {seed}: {bucket}, {fixed}, {sliding}");
            runs.lock().expect("no run has panicked").push(run);
        });
        let runs = runs.into_inner().expect("no run has panicked");
        let mean =
            |count: &dyn Fn(&[Admitted; 3]) -> u64| runs.iter().map(count).sum::<u64>() as f64 / runs.len() as f64;
        let first = mean(&|run| run[0].first_burst);
        let [bucket, fixed, sliding] = [0, 1, 2].map(|kind| mean(&|run| run[kind].ordinary) / central as f64);
        let exact = mean(&|run| run[0].exact) / central as f64;
        let local = mean(&|run| run[0].mostly_local) / central as f64;
        println!(
            "| {limit} a minute | {delay:?} | {first:.0} | {bucket:.2} | {fixed:.2} | {sliding:.2} | {local:.2} | {exact:.2} |"
        );
    }
}

/// The example of the README.
#[test]
fn simultaneous_requests_get_the_quota_on_each_node() {
    for quota in kinds(5) {
        let mut cluster = start(1, 3, quota, Link::LAN.delay);
        let ordinary = (0..50).filter(|number| request(&mut cluster, number % 3)).count();
        cluster.run_for(secs(1));
        assert_eq!((ordinary, exact_admissions(&cluster)), (15, 5), "{quota}");
    }
}
