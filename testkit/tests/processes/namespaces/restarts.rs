//! Tests that suspend one process, or restart all of them.

use std::{
    env,
    fmt::Debug,
    str::FromStr,
    time::{Duration, Instant},
};

use super::cluster::{ABOVE, ALL, BELOW, BURST, Cluster, Loads, RATE, REFILL};

/// The index of the node that the tests suspend. It is the last node, so this is also the number of other nodes.
const OTHERS: usize = ALL - 1;

pub(crate) fn setting<T: FromStr<Err: Debug>>(name: &str, otherwise: T) -> T {
    env::var(name).map_or(otherwise, |text| text.parse().unwrap_or_else(|error| panic!("{name}: {error:?}")))
}

fn stop_seconds() -> f64 {
    setting("PEERLIMIT_STOP_SECONDS", 6.0)
}

/// Suspends the last node for at least [`stop_seconds`], and until its peers have declared it down. Then resumes it.
///
/// Each peer gets `rate` requests per second. Returns their results as `[before the pause, during the pause]`.
fn stop(cluster: &mut Cluster, rate: u32) -> [Loads; 2] {
    let before = cluster.offer_to(OTHERS, rate, 0.5);
    cluster.nodes[OTHERS].signal("STOP");
    let begin = Instant::now();
    let mut meanwhile = cluster
        .offer_to_until("the others declare the node down", OTHERS, rate, |cluster| cluster.sees(0..OTHERS, 0..OTHERS));
    println!("declared down after {:.1} s", meanwhile.all().seconds());
    let left = Duration::from_secs_f64(stop_seconds()).saturating_sub(begin.elapsed());
    meanwhile.add(cluster.offer_to(OTHERS, rate, left.as_secs_f64().max(0.5)));
    cluster.nodes[OTHERS].signal("CONT");
    [before, meanwhile]
}

#[test]
fn admissions_of_a_resumed_process_stay_within_the_quota() {
    let mut cluster = Cluster::start();
    // The last node generates its own load. When its process resumes, the node immediately makes all requests that were
    // due while it was stopped.
    cluster.begin_offer(OTHERS, ABOVE, stop_seconds());
    let [mut all, meanwhile] = stop(&mut cluster, ABOVE);
    all.add(meanwhile.clone());
    let meanwhile = meanwhile.all();
    meanwhile.assert_admitted("the others", meanwhile.central(0.0, RATE, BURST), 0.05);

    let mut back = cluster.offer_to(OTHERS, ABOVE, 0.5);
    back.add(cluster.end_offer(OTHERS));
    back.add(cluster.offer_until("all nodes see each other again", ABOVE, Cluster::is_complete));
    let apart = back.all().after(meanwhile.last_us()).seconds();
    let own = back.of(OTHERS).excess(RATE, BURST);
    all.add(back);
    let excess = all.all().excess(RATE, BURST);
    println!(
        "one cluster again after {apart:.1} s; permits above the envelope, as a multiple of the burst: {:.2} at the \
         resumed node, {:.2} in the cluster",
        own / BURST,
        excess / BURST,
    );
    // The resumed node has missed its peers' admissions, so its bucket is full. Until it rejoins, it can admit a full
    // quota on its own, as in a partition.
    assert!(own <= 0.0, "the resumed node alone exceeded the quota by {own} permits");
    let most = BURST + RATE * apart;
    assert!(excess <= most, "quota exceeded by {excess} permits, but one isolated node explains only {most}");
    cluster.assert_quota_is_kept();
}

#[test]
fn resumed_process_causes_no_wrong_refusals() {
    let mut cluster = Cluster::start();
    let [_, meanwhile] = stop(&mut cluster, BELOW);
    meanwhile.assert_no_wrong_refusals("while a process is stopped");
    let mut back = cluster.offer_until("all nodes see each other again", BELOW, Cluster::is_complete);
    back.add(cluster.offer(BELOW, 2.0 * REFILL));
    back.assert_no_wrong_refusals("while it is rejoining");
    cluster.offer(BELOW, 3.0).assert_no_wrong_refusals("after it rejoined");
}

#[test]
fn restarted_processes_find_each_other_again() {
    let mut cluster = Cluster::start();
    let mut load = Loads::default();
    for round in 0..setting("PEERLIMIT_RESTART_ROUNDS", 5) {
        let begin = Instant::now();
        for index in 0..ALL {
            cluster.restart(index, round + 1);
            // In odd rounds, the cluster gets requests for 250 ms after each restart. In even rounds, the next node
            // restarts immediately.
            if round % 2 == 1 {
                load.add(cluster.offer(BELOW, 0.25));
            }
        }
        let restarted = begin.elapsed();
        cluster.wait_until_complete();
        println!("round {round}: restarted within {restarted:.1?}, one cluster after {:.1?}", begin.elapsed());
        load.add(cluster.offer(BELOW, 0.25));
    }
    load.assert_no_wrong_refusals("while processes restart");
    cluster.assert_quota_is_kept();
}
