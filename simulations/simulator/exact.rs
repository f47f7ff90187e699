//! Tests of exact scopes, in which one node decides all requests for a key. For comparison, most tests send the same
//! requests to a central bucket and to a local scope.

use std::{collections::BTreeMap, fmt, sync::Mutex, time::Duration};

use peerlimit::{PartitionPolicy, Quota, gossip::EngineConfig};
use peerlimit_testkit::sim::{
    catalog::{named, targets},
    cluster::{Cluster, Waiting},
    network::{Cut, Link},
    oracle::{Oracle, Tally},
    play_seeds,
    scenario::{Load, Scenario, Step},
};

use crate::simulator::promises::BELOW;

/// Default number of seeds for each scenario. `PEERLIMIT_SEEDS` overrides it.
const SEEDS: u64 = 1;
/// Maximum clock drift of a node: 50 ppm. Drift changes the refill rate, so the tests must allow for it.
const DRIFT: f64 = 50e-6;

/// The result of one run, or the worst results of several runs.
#[derive(Clone, Copy, Debug, Default)]
struct Figures {
    /// Worst overshoot of the exact scope, in permits, minus an allowance for [`DRIFT`].
    above: f64,
    /// Worst overshoot of the local scope, in permits.
    above_local: f64,
    /// Permits admitted by the exact scope, divided by those admitted by the central bucket.
    ratio: f64,
    /// Requests that the exact scope refused but the central bucket admitted. Some are expected under overload, because
    /// the two may give the available permits to different requests.
    refused_wrongly: u64,
    /// The largest fraction of all admissions that went to the callers of one node.
    share: f64,
    /// Number of requests sent to owners, divided by the number of admitted requests.
    asked: f64,
    timed_out: u64,
}

impl Figures {
    fn worst(self, other: Self) -> Self {
        Self {
            above: self.above.max(other.above),
            above_local: self.above_local.max(other.above_local),
            ratio: if self.ratio == 0.0 { other.ratio } else { self.ratio.min(other.ratio) },
            refused_wrongly: self.refused_wrongly.max(other.refused_wrongly),
            share: self.share.max(other.share),
            asked: self.asked.max(other.asked),
            timed_out: self.timed_out.max(other.timed_out),
        }
    }
}

impl fmt::Display for Figures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { above, above_local, ratio, share, asked, timed_out, .. } = self;
        write!(f, "{above:.2} permits above the envelope (local {above_local:.1}), {ratio:.4} of a central bucket, ")?;
        write!(f, "busiest node {share:.2}, {asked:.1} requests to owners per admitted one, {timed_out} timed out")
    }
}

/// Runs a scenario, sending each request first to a local scope and then to an exact scope. The callback `act` runs in
/// between, for example to crash a node.
fn run(scenario: &Scenario, waiting: Waiting, seed: u64, mut act: impl FnMut(&mut Cluster)) -> Figures {
    // Run for one more second, so that the last requests are answered.
    let scenario =
        Scenario { duration: scenario.duration + Duration::from_secs(1), waiting: Some(waiting), ..scenario.clone() };
    let outcome = scenario.run_observed(seed, false, |cluster, arrival| {
        act(cluster);
        // The test may just have killed the node that would receive this request.
        if cluster.serving().contains(&arrival.node) {
            cluster.request(arrival.node, arrival.key);
        }
    });
    let mut requests = outcome.cluster.requests.clone();
    requests.sort_by_key(|request| request.decided);
    let mut oracles: BTreeMap<&str, Oracle> = BTreeMap::new();
    let mut by_node: BTreeMap<usize, u64> = BTreeMap::new();
    for request in &requests {
        let oracle = oracles.entry(request.key).or_insert_with(|| Oracle::new(scenario.quota, Duration::ZERO));
        oracle.arrival(request.decided, request.allowed);
        *by_node.entry(request.node).or_default() += u64::from(request.allowed);
    }
    let mut exact = Tally::default();
    oracles.values().for_each(|oracle| exact.add(&oracle.tally));
    let local = outcome.total();
    let undecided = &outcome.cluster.pending;
    assert!(undecided.is_empty(), "seed {seed}: some requests never got a decision: {undecided:?}");
    let admitted = exact.admitted.max(1) as f64;
    let burst = scenario.quota.burst_size() as f64;
    Figures {
        above: exact.excess * burst - admitted * DRIFT,
        above_local: local.excess * burst,
        ratio: exact.ratio(),
        refused_wrongly: exact.refused_wrongly,
        share: by_node.values().copied().max().unwrap_or_default() as f64 / admitted,
        asked: outcome.cluster.asked as f64 / admitted,
        timed_out: requests.iter().filter(|request| request.timed_out).count() as u64,
    }
}

/// Returns the settings for requests to a key's owner, with a timeout much longer than a round trip.
fn waiting(scenario: &Scenario, refuses: bool) -> Waiting {
    Waiting { timeout: (scenario.link.delay * 15).max(Duration::from_millis(50)), refuses }
}

/// Runs a scenario with several seeds, checks each result, and prints the worst results.
fn play(
    name: &str,
    scenario: &Scenario,
    refuses: bool,
    act: impl Fn(&mut Cluster) + Sync,
    check: impl Fn(&Figures) -> bool + Sync,
) {
    let worst = Mutex::new(Figures::default());
    play_seeds(name, SEEDS, |seed, _| {
        let figures = run(scenario, waiting(scenario, refuses), seed, &act);
        let mut worst = worst.lock().expect("no thread panics while it holds the lock");
        *worst = worst.worst(figures);
        drop(worst);
        assert!(check(&figures), "{}, seed {seed}: {figures}", scenario.name);
    });
    println!("{}: {}", scenario.name, worst.into_inner().expect("no thread panics while it holds the lock"));
}

#[test]
fn exact_scopes_never_exceed_the_quota() {
    let fast = Link::LAN.with_delay(Duration::from_micros(100));
    let fast = Scenario { name: "ten_nodes_100x_over_at_0.1_ms", ..named("ten_nodes_100x_over").scenario.on(fast) };
    for scenario in targets().into_iter().map(|target| target.scenario).chain([fast]) {
        let is_lossy = scenario.link.loss > 0.0;
        // Check fairness: ten equally loaded nodes should each get about 10 % of the permits, and none more than 30 %.
        let most = if scenario.name.starts_with("ten_nodes") { 0.30 } else { 1.0 };
        play(
            "exact_scopes_never_exceed_the_quota",
            &scenario,
            is_lossy,
            |_| {},
            |figures| {
                let is_exact = figures.above < 1.0 && figures.ratio >= 0.99;
                is_exact && figures.share <= most && (is_lossy || figures.timed_out == 0)
            },
        );
    }
}

/// Returns a scenario of 20 nodes, with `rate` requests per second for one key.
fn churn(name: &'static str, rate: f64) -> Scenario {
    Scenario::new(name, 20, 30).load(Load::even("key", rate, 5, 30))
}

/// Replaces all ten nodes, one by one.
fn rolling_deploy(rate: f64) -> Scenario {
    let mut scenario = Scenario { first: 0..10, ..churn("rolling deploy", rate) };
    for node in 0..10 {
        let at = 8.0 + 2.0 * node as f64;
        scenario = scenario.at(at, Step::Start(node + 10)).at(at + 1.5, Step::Leave(node));
    }
    scenario
}

/// Ten nodes join a cluster of ten at the same time.
fn many_joins(rate: f64) -> Scenario {
    let scenario = Scenario { first: 0..10, ..churn("many joins at once", rate) };
    (10..20).fold(scenario, |scenario, node| scenario.at(10.0, Step::Start(node)))
}

/// Returns a scenario with ten nodes. The function [`kill_owner`] then crashes three of them, one after the other.
fn killed_owners(rate: f64) -> Scenario {
    Scenario { first: 0..10, ..churn("owner killed", rate) }
}

/// After 10, 15 and 20 seconds, crashes the node that owns the key at that time.
fn kill_owner(cluster: &mut Cluster) {
    let killed = 10 - cluster.running_nodes().len() as u64;
    if killed < 3 && cluster.now >= Duration::from_secs(10 + 5 * killed) {
        cluster.crash(cluster.owner.expect("an owner has answered"));
    }
}

#[test]
fn exact_scope_is_at_least_as_strict_as_local_during_churn() {
    let name = "exact_scope_is_at_least_as_strict_as_local_during_churn";
    let check = |figures: &Figures| figures.above <= figures.above_local.max(1.0);
    play(name, &rolling_deploy(1_000.0), false, |_| {}, check);
    play(name, &many_joins(1_000.0), false, |_| {}, check);
    play(name, &killed_owners(1_000.0), false, kill_owner, check);
}

#[test]
fn member_changes_cause_no_refusals_below_the_quota() {
    let name = "member_changes_cause_no_refusals_below_the_quota";
    let check = |figures: &Figures| figures.refused_wrongly == 0;
    play(name, &rolling_deploy(BELOW), false, |_| {}, check);
    play(name, &many_joins(BELOW), false, |_| {}, check);
    play(name, &killed_owners(BELOW), false, kill_owner, check);
}

/// Packet loss can make an exact scope exceed its quota, because nodes decide locally when the key's owner times out.
#[test]
fn exact_scope_is_at_least_as_strict_as_local_on_lossy_links() {
    let scenario = named("ten_nodes_10x_over_with_loss").scenario;
    play(
        "exact_scope_is_at_least_as_strict_as_local_on_lossy_links",
        &scenario,
        false,
        |_| {},
        |figures| figures.above <= figures.above_local.max(1.0),
    );
}

/// Returns how many permits an exact scope admits in 45 seconds of a partition. The quota is 100 per second.
fn admitted_in_a_partition(tune: fn(&mut EngineConfig)) -> usize {
    let cuts = vec![Cut::between(20, 80, 0..4, 4..10)];
    let scenario = Scenario { cuts, tune, ..Scenario::new("exact scope in a partition", 10, 80) };
    let scenario = scenario.load(Load::even("key", 400.0, 2, 80));
    let outcome = scenario.run_observed(1, false, |cluster, arrival| cluster.request(arrival.node, arrival.key));
    // By second 35, each node has declared all unreachable members down.
    let during = Duration::from_secs(35)..Duration::from_secs(80);
    let requests = outcome.cluster.requests.iter();
    requests.filter(|request| request.allowed && during.contains(&request.decided)).count()
}

#[test]
fn exact_scopes_follow_the_partition_policy() {
    let available = admitted_in_a_partition(|_| {});
    assert!((8_550..=9_050).contains(&available), "{available}: each side should admit one quota");
    let conservative = admitted_in_a_partition(|config| config.on_partition = PartitionPolicy::Conservative);
    assert!((4_275..=4_550).contains(&conservative), "{conservative}: both sides together should admit one quota");
}

#[test]
fn nodes_stop_asking_the_owner_of_an_empty_bucket() {
    let mut cluster = Cluster::new(1, 10, Quota::per_day(50), Link::LAN, |_| {});
    (0..10).for_each(|node| cluster.start(node));
    cluster.run_for(Duration::from_secs(5));
    for pause in [1, 100] {
        for number in 0..5_000 {
            cluster.request(number % 10, "key");
            cluster.run_for(Duration::from_millis(pause));
        }
    }
    assert_eq!(cluster.requests.iter().filter(|request| request.allowed).count(), 50);
    // Expect the 50 admitted requests, plus at most one refused request per node. After its first refusal, a node stops
    // asking the key's owner.
    assert!(cluster.asked <= 50 + 10, "{} requests were sent to the owner", cluster.asked);
}
