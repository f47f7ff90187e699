//! The scenarios that measure accuracy. Each scenario has targets: how close the cluster must stay to one central
//! bucket.

use std::{ops::RangeInclusive, time::Duration};

use peerlimit::Quota;

use super::{
    network::Link,
    oracle::Tally,
    scenario::{Load, Scenario, Spread},
};

/// A scenario, and the targets that its outcome must meet.
#[derive(Clone)]
pub struct Target {
    pub scenario: Scenario,
    /// Acceptable range of `permits admitted by the cluster / permits admitted by a central bucket`.
    pub ratio: RangeInclusive<f64>,
    /// How far the cluster may exceed the quota, as a multiple of the burst; see [`Tally::excess`].
    pub excess: f64,
    /// How much the cluster's refusal rate may exceed a central bucket's: 0.01 means one percentage point.
    pub refused: f64,
}

/// Start and end of the load in every scenario, in seconds.
const FROM: u64 = 5;
const UNTIL: u64 = 20;

/// Returns all scenarios. `10x_over` in a name means that the load is ten times the quota.
pub fn targets() -> Vec<Target> {
    let slow = Link::LAN.with_delay(Duration::from_millis(20));
    let lossy = Link::LAN.with_loss(0.1);
    vec![
        target(even("three_nodes_9x_over", 3, 300.0), 0.995..=1.005, 0.10),
        target(even("ten_nodes_10x_over", 10, 100.0), 0.995..=1.005, 0.15),
        target(even("ten_nodes_100x_over", 10, 1000.0), 0.99..=1.01, 0.8),
        target(even("fifty_nodes_10x_over", 50, 20.0), 0.995..=1.005, 0.20),
        target(wide("ten_nodes_3x_over_a_wide_quota", 10, 3000.0), 0.995..=1.005, 0.10),
        target(even("three_nodes_9x_over_with_loss", 3, 300.0).on(lossy), 0.99..=1.01, 0.25),
        target(even("ten_nodes_10x_over_with_loss", 10, 100.0).on(lossy), 0.99..=1.01, 0.25),
        target(even("fifty_nodes_10x_over_with_loss", 50, 20.0).on(lossy), 0.99..=1.01, 0.25),
        target(even("ten_nodes_10x_over_at_20_ms", 10, 100.0).on(slow), 0.98..=1.02, 0.6),
        // This load empties the bucket before the first updates arrive, so the targets are loose; see "Steady traffic"
        // in docs/accuracy.md.
        target(even("ten_nodes_100x_over_at_20_ms", 10, 1000.0).on(slow), 0.97..=1.12, 4.5),
        target(spread("one_busy_node_of_ten", Spread::Node(3)), 0.995..=1.005, 0.05),
        target(
            spread("load_that_moves_from_node_to_node", Spread::Moving(Duration::from_secs(1))),
            0.995..=1.005,
            0.05,
        ),
        Target { refused: 0.001, ..target(even("nine_tenths_of_the_quota", 10, 9.0), 0.999..=1.001, 0.0) },
        target(zipf("a_thousand_keys_up_to_10x_over"), 0.99..=1.01, 0.2),
    ]
}

/// Returns the scenario called `name`, and the accuracy that it must reach.
pub fn named(name: &str) -> Target {
    targets().into_iter().find(|target| target.scenario.name == name).expect("a scenario of the catalog")
}

impl Target {
    /// Describes the combined results of all keys if they miss an accuracy target.
    pub fn miss(&self, total: &Tally) -> Option<String> {
        let Tally { excess, central_refused, offered, .. } = *total;
        let (ratio, refused) = (total.ratio(), total.refused().saturating_sub(central_refused) as f64 / offered as f64);
        let is_met = self.ratio.contains(&ratio) && excess <= self.excess && refused <= self.refused;
        (!is_met).then(|| format!("ratio {ratio:.4}, excess {excess:.3} bursts, {refused:.4} more refused, {total:?}"))
    }
}

fn target(scenario: Scenario, ratio: RangeInclusive<f64>, excess: f64) -> Target {
    Target { scenario, ratio, excess, refused: 0.01 }
}

fn even(name: &'static str, nodes: usize, rate_per_node: f64) -> Scenario {
    Scenario::new(name, nodes, UNTIL).load(Load::even("key", rate_per_node * nodes as f64, FROM, UNTIL))
}

fn wide(name: &'static str, nodes: usize, rate_per_node: f64) -> Scenario {
    Scenario { quota: Quota::per_second(10_000).burst(1000), ..even(name, nodes, rate_per_node) }
}

fn spread(name: &'static str, spread: Spread) -> Scenario {
    Scenario::new(name, 10, UNTIL).load(Load::even("key", 1000.0, FROM, UNTIL).spread(spread))
}

/// Returns a scenario with a thousand keys, whose popularity follows Zipf's law. The load for the busiest key is ten
/// times its quota.
fn zipf(name: &'static str) -> Scenario {
    const KEYS: usize = 1000;
    let weights: Vec<f64> = (1..=KEYS).map(|rank| 1.0 / rank as f64).collect();
    let sum: f64 = weights.iter().sum();
    // Scale the total load so that the busiest key gets 100 requests per second.
    let total = 100.0 * sum;
    let mut scenario = Scenario { quota: Quota::per_second(10).burst(20), ..Scenario::new(name, 10, UNTIL) };
    for (rank, weight) in weights.iter().enumerate() {
        let key: &'static str = Box::leak(format!("key-{rank:04}").into_boxed_str());
        scenario = scenario.load(Load::even(key, total * weight / sum, FROM, UNTIL));
    }
    scenario
}
