//! Runs one scenario against this library and two simpler rate limiters. All three get identical requests.

use std::{collections::BTreeMap, time::Duration};

use peerlimit_testkit::sim::{
    cluster::Traffic,
    oracle::{Oracle, Tally},
    scenario::{Arrival, Scenario},
};

use crate::rules::{Alone, OneRandomPeer, Rule};

/// The results of each limiting rule, and the admissions of a single central bucket for comparison.
pub struct Contest {
    pub library: Played,
    pub random_peer: Played,
    pub alone: Played,
    pub central: Curve,
}

/// The results of one rule.
pub struct Played {
    /// The counts of admitted and refused requests, for all keys together.
    pub tally: Tally,
    /// Average datagrams sent per node per second, counted from the first request.
    pub datagrams: f64,
    /// Average bytes sent per node per second, counted from the first request.
    pub bytes: f64,
    pub curve: Curve,
}

/// The number of permits admitted in each time step during the first seconds of the load.
pub struct Curve(Vec<u64>);

impl Curve {
    pub const STEP: Duration = Duration::from_millis(10);
    pub const SPAN: Duration = Duration::from_secs(3);

    fn new() -> Self {
        Self(vec![0; (Self::SPAN.as_nanos() / Self::STEP.as_nanos()) as usize])
    }

    fn add(&mut self, since: Duration, allowed: bool) {
        let step = (since.as_nanos() / Self::STEP.as_nanos()) as usize;
        if let Some(admitted) = self.0.get_mut(step) {
            *admitted += u64::from(allowed);
        }
    }

    /// Returns the running total of admitted permits after each time step.
    pub fn cumulated(&self) -> Vec<u64> {
        let sum = |sum: &mut u64, step: &u64| {
            *sum += step;
            Some(*sum)
        };
        self.0.iter().scan(0, sum).collect()
    }
}

impl Contest {
    /// Simulates this library, and then the two simpler limiting rules with the same requests.
    ///
    /// The simpler rules are simulated with packet loss and delay only, so the scenario must have no other faults.
    pub fn play(scenario: &Scenario, seed: u64) -> Self {
        debug_assert!(scenario.cuts.is_empty() && scenario.script.is_empty());
        let from = scenario.load.iter().map(|load| load.from).min().unwrap_or_default();
        let mut arrivals: Vec<Arrival> = Vec::new();
        let mut before = Traffic::default();
        let outcome = scenario.run_observed(seed, false, |cluster, arrival| {
            if arrivals.is_empty() {
                before = cluster.traffic;
            }
            arrivals.push(arrival);
        });
        let after = outcome.cluster.traffic;
        let traffic = Traffic {
            datagrams: after.datagrams - before.datagrams,
            bytes: after.bytes - before.bytes,
            stream_bytes: after.stream_bytes - before.stream_bytes,
            ..Traffic::default()
        };

        let mut keys: BTreeMap<&str, usize> = BTreeMap::new();
        for load in &scenario.load {
            let next = keys.len();
            keys.entry(load.key).or_insert(next);
        }
        let mut library = Curve::new();
        let mut central = Curve::new();
        for arrival in &arrivals {
            library.add(arrival.at - from, arrival.allowed);
            central.add(arrival.at - from, arrival.central);
        }
        let Scenario { quota, nodes, link, .. } = *scenario;
        let random_peer = OneRandomPeer::new(seed, quota, link, nodes, keys.len(), from);
        let alone = Alone::new(quota, nodes, keys.len());
        let stage = Stage { scenario, from, keys, arrivals };
        Self {
            library: stage.played(outcome.total(), traffic, library),
            random_peer: stage.play(random_peer),
            alone: stage.play(alone),
            central,
        }
    }
}

struct Stage<'a> {
    scenario: &'a Scenario,
    from: Duration,
    keys: BTreeMap<&'static str, usize>,
    arrivals: Vec<Arrival>,
}

impl Stage<'_> {
    fn play(&self, mut rule: impl Rule) -> Played {
        let mut oracles: Vec<Oracle> =
            self.keys.iter().map(|_| Oracle::new(self.scenario.quota, Duration::ZERO)).collect();
        let mut curve = Curve::new();
        for Arrival { at, node, key, central, .. } in &self.arrivals {
            let key = self.keys[key];
            rule.run_until(*at);
            let allowed = rule.decide(*at, *node, key);
            let decision = oracles[key].arrival(*at, allowed);
            debug_assert_eq!(decision, *central, "the central bucket gets the same requests under each rule");
            curve.add(*at - self.from, allowed);
        }
        rule.run_until(self.scenario.duration);
        let mut tally = Tally::default();
        for oracle in &oracles {
            tally.add(&oracle.tally);
        }
        self.played(tally, rule.traffic(), curve)
    }

    fn played(&self, tally: Tally, traffic: Traffic, curve: Curve) -> Played {
        let node_seconds = self.scenario.nodes as f64 * (self.scenario.duration - self.from).as_secs_f64();
        let datagrams = traffic.datagrams as f64 / node_seconds;
        Played { tally, datagrams, bytes: traffic.bytes as f64 / node_seconds, curve }
    }
}
