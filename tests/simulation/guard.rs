//! An experiment with a "spending guard" for slow networks. The library does not use this guard. This file explains
//! why, and measures a model of the guard with simulated nodes.
//!
//! On a slow network, nodes admit more than the quota during a flash crowd. Each node spends the permits in its own
//! bucket before updates from the other nodes arrive. The guard limits this excess, as the congestion window of TCP
//! limits data in flight. Each node has a window of permits for each key. While the window is full of unacknowledged
//! permits, the node refuses requests for the key.
//!
//! The window starts at `burst / nodes` permits. It doubles with each round trip as long as no other node uses the key.
//! It is reset when the node goes idle, or when another node admits a request.
//!
//! The benefit: overshoot of the quota drops from 3.3 to 0.4 times the burst. This was measured with a network delay of
//! 20 ms and a load of 100 times the quota. If only one node is busy, it admits as many requests in its first
//! second as without the guard.
//!
//! The cost: the guard refuses requests below the quota. Assume that the burst is 50, and that a client sends 40
//! requests back to back. The node needs one round trip to learn that no other node spends permits. Until then, it
//! refuses 35 of the 40 requests. With a network delay of 1 ms, the guard refuses 5 requests, and reduces the excess by
//! only 5 % of the burst.
//!
//! Milder variants do not solve the problem. The first acts only while the bucket is less than half full; the second
//! starts with a window of half the burst. Both still refuse a third of the 40 requests, and remove at most a quarter
//! of the overshoot. A third variant does not reset the window when idle. That helps a bursty client, but only while no
//! other node uses the key.
//!
//! The library must not refuse requests below the quota, so it accepts the excess on slow networks instead.
//!
//! The model is optimistic: it loses no messages, and waits for only one peer's acknowledgement.

use std::{collections::BTreeSet, time::Duration};

use rand::{RngExt, SeedableRng, rngs::Xoshiro256PlusPlus};

use crate::sim::{
    catalog::named,
    cluster::Cluster,
    network::Link,
    oracle::{Oracle, Tally},
    scenario::{Load, Scenario, Spread},
};

/// Start and end of the load in every situation, in seconds.
const FROM: u64 = 5;
const UNTIL: u64 = 20;
const SEEDS: u64 = 20;
/// Delay between admitting a request and sending the update to the peers, in milliseconds.
const PUSH: std::ops::Range<f64> = 1.0..5.0;

/// A variant of the guard.
#[derive(Clone, Copy)]
struct Rule {
    name: &'static str,
    /// Initial limit on a node's unacknowledged permits, as a fraction of the burst.
    first: f64,
    /// Whether the window doubles after each round trip in which no other node used the key.
    grows: bool,
    /// The guard is active only below this fill level: 0.5 means that the bucket is less than half full.
    below: f64,
    /// Idle time after which a node's window is reset, measured in round trips.
    idle: f64,
}

const RULES: [Rule; 6] = {
    let guard = Rule { name: "guard", first: SHARE, grows: true, below: f64::INFINITY, idle: 4.0 };
    [
        Rule { name: "no guard", below: 0.0, ..guard },
        guard,
        Rule { name: "fixed share (v1)", grows: false, ..guard },
        Rule { name: "below half (v2)", below: 0.5, ..guard },
        Rule { name: "first half (v3)", first: 0.5, ..guard },
        Rule { name: "never restarts", idle: f64::INFINITY, ..guard },
    ]
};
const NODES: usize = 10;
/// Each node's equal share of the burst, as a fraction.
const SHARE: f64 = 1.0 / NODES as f64;

#[derive(Default)]
struct Window {
    size: f64,
    /// When each outstanding acknowledgement will arrive.
    unacked: BTreeSet<Duration>,
    /// When the current round trip (from an admission to its acknowledgement) ends. `None` between round trips.
    round_ends: Option<Duration>,
    /// Whether an acknowledgement in the current round trip showed that another node is also using the key.
    others_admitted: bool,
    /// Time of the last admission.
    last: Duration,
}

/// The guard of one key. It limits the unacknowledged permits of each node.
struct Guard {
    rule: Rule,
    burst: f64,
    link: Link,
    round_trip: Duration,
    rng: Xoshiro256PlusPlus,
    windows: Vec<Window>,
    /// Time and node of each admission.
    admitted: Vec<(Duration, usize)>,
}

impl Guard {
    fn new(rule: Rule, scenario: &Scenario, seed: u64) -> Self {
        let burst = scenario.quota.burst_size() as f64;
        let window = || Window { size: rule.first * burst, ..Window::default() };
        Self {
            rule,
            burst,
            link: scenario.link,
            round_trip: scenario.link.delay * 2 + Duration::from_secs_f64((PUSH.start + PUSH.end) / 2000.0),
            rng: Xoshiro256PlusPlus::seed_from_u64(seed.rotate_left(32)),
            windows: (0..scenario.nodes).map(|_| window()).collect(),
            admitted: Vec::new(),
        }
    }

    /// Like [`Cluster::check`], but the guard may refuse the request.
    fn check(&mut self, cluster: &mut Cluster, node: usize) -> bool {
        let (now, key) = (cluster.now, cluster.digest("key"));
        self.acknowledge(node, now);
        let guards = (cluster.remaining(node, key) as f64) < self.rule.below * self.burst;
        let window = &mut self.windows[node];
        if (guards && window.unacked.len() as f64 >= window.size) || !cluster.check(node, key) {
            return false;
        }
        let push = Duration::from_secs_f64(self.rng.random_range(PUSH) / 1000.0);
        let acked = now + push + self.link.draw_delay(&mut self.rng) * 2;
        window.unacked.insert(acked);
        window.last = now;
        if window.round_ends.is_none() {
            window.round_ends = Some(acked);
            window.others_admitted = false;
        }
        self.admitted.push((now, node));
        true
    }

    /// Processes the acknowledgements that have reached the node so far.
    fn acknowledge(&mut self, node: usize, now: Duration) {
        let window = &mut self.windows[node];
        while let Some(at) = window.unacked.first().copied().filter(|at| *at <= now) {
            window.unacked.pop_first();
            // Check whether another node admitted a request shortly before this acknowledgement was sent.
            let sent = at.saturating_sub(self.link.delay);
            let reported = sent.saturating_sub(self.round_trip)..=sent;
            let admitted = self.admitted.iter().rev().skip_while(|(time, _)| time > reported.end());
            if admitted.take_while(|(time, _)| time >= reported.start()).any(|(_, other)| *other != node) {
                window.others_admitted = true;
                window.size = SHARE * self.burst;
            }
            if window.round_ends == Some(at) {
                window.round_ends = None;
                if !window.others_admitted && self.rule.grows {
                    window.size = (window.size * 2.0).min(self.burst);
                }
            }
        }
        if (now - window.last).as_secs_f64() > self.rule.idle * self.round_trip.as_secs_f64() {
            window.size = self.rule.first * self.burst;
        }
    }
}

struct Run {
    total: Tally,
    /// Like `total`, but only for the first second of the load.
    first: Tally,
}

fn run(scenario: &Scenario, rule: Rule, seed: u64) -> Run {
    let mut cluster = Cluster::new(seed, scenario.nodes, scenario.quota, scenario.link, scenario.tune);
    (0..scenario.nodes).for_each(|node| cluster.start(node));
    let mut guard = Guard::new(rule, scenario, seed);
    let mut oracle = Oracle::new(scenario.quota, Duration::from_millis(10));
    let mut first = None;
    for (at, node) in arrivals(scenario, seed) {
        cluster.run_until(at);
        if at >= Duration::from_secs(FROM + 1) {
            first.get_or_insert(oracle.tally);
        }
        oracle.arrival(at, guard.check(&mut cluster, node));
    }
    Run { total: oracle.tally, first: first.unwrap_or(oracle.tally) }
}

/// Returns the time and the node of each request.
fn arrivals(scenario: &Scenario, seed: u64) -> Vec<(Duration, usize)> {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(!seed);
    let mut arrivals = Vec::new();
    for load in &scenario.load {
        let mut at = load.from;
        loop {
            let random = -(1.0 - rng.random::<f64>()).ln();
            at += Duration::from_secs_f64(if load.regular { 1.0 } else { random } / load.rate);
            if at >= load.until {
                break;
            }
            let anywhere = rng.random_range(0..scenario.nodes);
            arrivals.push((at, if let Spread::Node(node) = load.spread { node } else { anywhere }));
        }
    }
    arrivals.sort_unstable();
    arrivals
}

fn run_all(scenario: &Scenario, rule: Rule) -> Vec<Run> {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        let work = |first| (first as u64..SEEDS).step_by(threads).map(|seed| run(scenario, rule, seed)).collect();
        let workers: Vec<_> = (0..threads).map(|first| scope.spawn(move || -> Vec<Run> { work(first) })).collect();
        workers.into_iter().flat_map(|worker| worker.join().expect("a run")).collect()
    })
}

type Figure = (&'static str, fn(&Run) -> f64);

const RATIO: Figure = ("of a central bucket", |run| run.total.ratio());
const FIRST: Figure = ("of a central bucket, first second", |run| run.first.ratio());
const ABOVE: Figure = ("bursts above the envelope", |run| run.total.excess);
const WRONG: Figure = ("% refused wrongly", |run| 100.0 * run.total.refused_wrongly as f64 / run.total.central as f64);

fn situations() -> Vec<(&'static str, Scenario, Vec<Figure>)> {
    let slow = Link::LAN.with_delay(Duration::from_millis(20));
    let flash = named("ten_nodes_100x_over_at_20_ms").scenario;
    let tenfold = named("ten_nodes_10x_over_at_20_ms").scenario;
    let one = named("one_busy_node_of_ten").scenario.on(slow);
    let bursts = (FROM..UNTIL).fold(Scenario::new("bursts_under_quota", NODES, UNTIL).on(slow), |scenario, second| {
        let from = Duration::from_secs(second);
        let until = from + Duration::from_micros(20_250);
        let load = Load { from, until, regular: true, ..Load::even("key", 2000.0, FROM, UNTIL) };
        scenario.load(load.spread(Spread::Node(3)))
    });
    let below = Scenario::new("below", NODES, UNTIL).on(slow).load(Load::even("key", 80.0, FROM, UNTIL));
    vec![
        ("100x over, 20 ms", flash.clone(), vec![RATIO, ABOVE]),
        ("100x over, 1 ms", flash.on(Link::LAN), vec![RATIO, ABOVE]),
        ("10x over, 20 ms", tenfold, vec![RATIO, ABOVE]),
        ("one busy node, 20 ms", one, vec![FIRST, RATIO]),
        ("40 at once each second at one node, 20 ms", bursts.clone(), vec![WRONG]),
        ("the same, and 20/s anywhere, 20 ms", bursts.clone().load(Load::even("key", 20.0, FROM, UNTIL)), vec![WRONG]),
        ("40 at once each second at one node, 1 ms", bursts.on(Link::LAN), vec![WRONG]),
        ("80 % of the quota anywhere, 20 ms", below, vec![WRONG]),
    ]
}

/// Prints the figures for the documentation of this module.
#[test]
#[ignore = "only prints a table: cargo test --release --test simulation guard -- --ignored --nocapture"]
fn print_effects_of_the_spending_guard() {
    println!("| mean (least to most) of {SEEDS} seeds | {} |", RULES.map(|rule| rule.name).join(" | "));
    println!("|---|{}", "---|".repeat(RULES.len()));
    for (name, scenario, figures) in situations() {
        let runs = RULES.map(|rule| run_all(&scenario, rule));
        for (unit, figure) in figures {
            let cells = runs.each_ref().map(|runs| {
                let mut values: Vec<f64> = runs.iter().map(figure).collect();
                values.sort_by(f64::total_cmp);
                let mean = values.iter().sum::<f64>() / values.len() as f64;
                format!("{mean:.3} ({:.3} to {:.3})", values[0], values[values.len() - 1])
            });
            println!("| {name}: {unit} | {} |", cells.join(" | "));
        }
    }
}
