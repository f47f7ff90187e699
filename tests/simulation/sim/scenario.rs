//! Scenarios as data: nodes, load, faults, and the check of the outcome.

use std::{collections::BTreeMap, time::Duration};

use peerlimit::{
    Quota,
    gossip::{EngineConfig, Preset, Secrets},
};
use rand::{Rng, RngExt, SeedableRng, rngs::Xoshiro256PlusPlus};

use super::{
    cluster::Cluster,
    network::{Cut, Link},
    oracle::{Oracle, Tally},
};

/// A scenario. Two runs of a scenario with the same seed are identical.
#[derive(Clone)]
pub struct Scenario {
    pub name: &'static str,
    pub quota: Quota,
    pub nodes: usize,
    pub link: Link,
    pub cuts: Vec<Cut>,
    pub load: Vec<Load>,
    /// Actions on single nodes, and their times.
    pub script: Vec<(Duration, Step)>,
    /// Nodes that start at the beginning. `script` can start other nodes later.
    pub first: std::ops::Range<usize>,
    pub duration: Duration,
    /// Changes the settings of each engine before it starts.
    pub tune: fn(&mut EngineConfig),
    /// Panics if the outcome is not as expected.
    pub check: fn(&mut Outcome),
}

/// Requests for one key. Each request has a cost of 1.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    pub key: &'static str,
    pub from: Duration,
    pub until: Duration,
    /// Requests per second, over all nodes.
    pub rate: f64,
    pub spread: Spread,
    /// Whether the requests arrive at equal intervals. Otherwise, they arrive at random times.
    pub regular: bool,
}

/// How the requests are distributed over the nodes.
#[derive(Clone, Copy, Debug)]
pub enum Spread {
    /// Each request goes to a random node that serves requests.
    Even,
    /// All requests go to this node. While it does not serve requests, they go to random other nodes.
    Node(usize),
    /// All requests go to one node for this length of time, then to the next node.
    Moving(Duration),
}

/// An action on one node.
#[derive(Clone, Copy, Debug)]
pub enum Step {
    Start(usize),
    Crash(usize),
    Leave(usize),
    /// Replaces the secrets of the node.
    Secrets(usize, fn() -> Secrets),
    /// Moves the clock of the node forward by this number of seconds.
    ClockJumps(usize, u64),
    /// Stops the clock of the node.
    ClockStops(usize),
    /// Lets the clock of the node continue from the time at which it stopped.
    ClockResumes(usize),
    /// Stops the process of the node.
    Freeze(usize),
    /// Resumes the process of the node after [`Step::Freeze`].
    Thaw(usize),
    /// Sends false deltas of this key from the node to all other nodes; see [`Cluster::lie`].
    Lie(usize, &'static str),
}

/// A request, and the decisions on it.
#[derive(Clone, Copy, Debug)]
pub struct Arrival {
    pub at: Duration,
    pub node: usize,
    pub key: &'static str,
    /// Whether the cluster admitted the request.
    pub allowed: bool,
    /// Whether the central bucket admitted the request. For comparison, this bucket gets all requests of the cluster.
    pub central: bool,
}

/// The result of a run.
pub struct Outcome {
    pub name: &'static str,
    pub seed: u64,
    pub cluster: Cluster,
    /// Tallies by key.
    pub keys: BTreeMap<&'static str, Tally>,
    /// One tally for each key and each simulated second. Only the fields `offered`, `admitted` and `central` are set.
    pub seconds: BTreeMap<(&'static str, u64), Tally>,
    burst: u64,
}

impl Outcome {
    /// Returns the number of permits of `key` that the cluster admitted in the given seconds.
    pub fn admitted(&self, key: &'static str, seconds: std::ops::Range<u64>) -> u64 {
        seconds.filter_map(|second| self.seconds.get(&(key, second))).map(|tally| tally.admitted).sum()
    }

    /// Returns the number of permits of `key` that the central bucket admitted in the given seconds.
    pub fn central(&self, key: &'static str, seconds: std::ops::Range<u64>) -> u64 {
        seconds.filter_map(|second| self.seconds.get(&(key, second))).map(|tally| tally.central).sum()
    }

    /// Returns the number of requests for `key` that the cluster refused in the given seconds.
    pub fn refused(&self, key: &'static str, seconds: std::ops::Range<u64>) -> u64 {
        let tallies = seconds.filter_map(|second| self.seconds.get(&(key, second)));
        tallies.map(|tally| tally.offered - tally.admitted).sum()
    }

    pub fn tally_of(&self, key: &'static str) -> Tally {
        self.keys.get(key).copied().unwrap_or_default()
    }

    /// Returns the tally of the first key.
    pub fn tally(&self) -> Tally {
        self.keys.values().next().copied().unwrap_or_default()
    }

    /// Checks the bound that DESIGN.md derives in "How far above the envelope". [`Scenario::update_delay`] is the
    /// longest time until all nodes know of an admission. If the cluster never admits more than `n` permits of a key
    /// within this time, it exceeds the key's envelope by at most `n + 1` permits.
    ///
    /// The bound applies only if no datagram is lost and every node considers all other nodes alive.
    pub fn check_bound(&self) {
        if self.cluster.link.loss > 0.0 {
            return;
        }
        for (key, tally) in &self.keys {
            let above = tally.excess * self.burst as f64;
            let bound = tally.within_update_delay + 1;
            assert!(
                above <= bound as f64,
                "{}, seed {}: {key}: {above:.1} permits above the envelope, bound {bound}",
                self.name,
                self.seed
            );
        }
    }

    /// Returns the tally of all keys together.
    pub fn total(&self) -> Tally {
        let mut total = Tally::default();
        for tally in self.keys.values() {
            total.add(tally);
        }
        total
    }
}

impl Load {
    /// Returns a load of `rate` requests per second at random nodes, from second `from` until second `until`.
    pub fn even(key: &'static str, rate: f64, from: u64, until: u64) -> Self {
        Self {
            key,
            rate,
            from: Duration::from_secs(from),
            until: Duration::from_secs(until),
            spread: Spread::Even,
            regular: false,
        }
    }

    /// Returns a load of `count` requests at random nodes: one request every 10 ms, from `at` seconds after the start
    /// of the scenario.
    pub fn exactly(key: &'static str, count: u32, at: f64) -> Self {
        let from = Duration::from_secs_f64(at);
        let until = from + Duration::from_millis(10) * count + Duration::from_millis(5);
        Self { key, from, until, rate: 100.0, spread: Spread::Even, regular: true }
    }

    pub fn spread(self, spread: Spread) -> Self {
        Self { spread, ..self }
    }
}

impl Scenario {
    /// Returns a scenario of `secs` seconds without load or faults, on a LAN, with a quota of 100 per second and burst
    /// 50.
    pub fn new(name: &'static str, nodes: usize, secs: u64) -> Self {
        Self {
            name,
            quota: Quota::per_second(100).burst(50),
            nodes,
            link: Link::LAN,
            cuts: Vec::new(),
            load: Vec::new(),
            script: Vec::new(),
            first: 0..nodes,
            duration: Duration::from_secs(secs),
            tune: |_| {},
            check: |_| {},
        }
    }

    pub fn on(self, link: Link) -> Self {
        Self { link, ..self }
    }

    /// Returns the maximum time until an admission reaches all nodes: the longest delay of a link plus one round of
    /// pushes. Assumes that no datagram is lost. Also assumes that the key is nearly spent: with many permits left,
    /// nodes publish admissions less often.
    pub fn update_delay(&self) -> Duration {
        let pace = Preset::default().pace();
        let peers = self.nodes.saturating_sub(1) as u32;
        let round = pace.push_gap.max(Duration::from_secs(1) / pace.datagram_budget * peers);
        self.link.delay.mul_f64(1.0 + self.link.jitter) + round
    }

    /// Adds an action at second `secs`.
    pub fn at(mut self, secs: f64, step: Step) -> Self {
        self.script.push((Duration::from_secs_f64(secs), step));
        self
    }

    pub fn load(mut self, load: Load) -> Self {
        self.load.push(load);
        self
    }

    /// Runs the scenario with `seed`. With `trace`, prints each decision that differs from that of the central bucket.
    pub fn run(&self, seed: u64, trace: bool) -> Outcome {
        self.run_observed(seed, trace, |_, arrival| {
            let Arrival { at, node, key, allowed, central } = arrival;
            if trace && allowed != central {
                eprintln!("{:>12.6} node {node}: {key} allowed={allowed} central={central}", at.as_secs_f64());
            }
        })
    }

    /// Runs the scenario with `seed`, and calls `observe` after each decision.
    pub fn run_observed(&self, seed: u64, trace: bool, mut observe: impl FnMut(&mut Cluster, Arrival)) -> Outcome {
        let mut cluster = Cluster::new(seed, self.nodes, self.quota, self.link, self.tune);
        cluster.cuts.clone_from(&self.cuts);
        cluster.trace = trace;
        // The requests have a random generator of their own. A change of the engine therefore does not change the
        // requests.
        let mut request_rng = Xoshiro256PlusPlus::seed_from_u64(!seed);
        let mut oracles: BTreeMap<&'static str, Oracle> = BTreeMap::new();
        let mut seconds: BTreeMap<(&'static str, u64), Tally> = BTreeMap::new();

        for node in self.first.clone() {
            // Start the nodes at slightly different times, as in a real deployment.
            let at = Duration::from_millis(cluster.rng.random_range(0..500));
            cluster.run_until(at.max(cluster.now));
            cluster.start(node);
        }
        let mut script: Vec<_> = self.script.clone();
        script.sort_by_key(|(at, _)| *at);
        let mut script = script.into_iter().peekable();
        let mut arrivals: Vec<Option<Duration>> = self.load.iter().map(|load| Some(load.from)).collect();
        for (load, at) in self.load.iter().zip(&mut arrivals) {
            *at = load.next_after(load.from, &mut request_rng);
        }

        loop {
            let arrival = arrivals.iter().enumerate().filter_map(|(index, at)| Some(((*at)?, index))).min();
            let step = script.peek().map(|(at, _)| *at);
            match (arrival, step) {
                (Some((at, _)), Some(step)) if step <= at => self.step(&mut cluster, &mut script),
                (None, Some(_)) => self.step(&mut cluster, &mut script),
                (Some((at, index)), _) => {
                    let load = &self.load[index];
                    arrivals[index] = load.next_after(at, &mut request_rng);
                    cluster.run_until(at);
                    let Some(node) = load.target(at, &cluster, &mut request_rng) else { continue };
                    let digest = cluster.digest_at(node, load.key);
                    let allowed = cluster.check(node, digest);
                    let oracle =
                        oracles.entry(load.key).or_insert_with(|| Oracle::new(self.quota, self.update_delay()));
                    let before = oracle.tally;
                    let central = oracle.arrival(at, allowed);
                    observe(&mut cluster, Arrival { at, node, key: load.key, allowed, central });
                    let second = seconds.entry((load.key, at.as_secs())).or_default();
                    second.offered += oracle.tally.offered - before.offered;
                    second.admitted += oracle.tally.admitted - before.admitted;
                    second.central += oracle.tally.central - before.central;
                }
                (None, None) => break,
            }
        }
        cluster.run_until(self.duration);
        let keys = oracles.into_iter().map(|(key, oracle)| (key, oracle.tally)).collect();
        Outcome { name: self.name, seed, cluster, keys, seconds, burst: self.quota.burst_size() }
    }

    fn step(&self, cluster: &mut Cluster, script: &mut impl Iterator<Item = (Duration, Step)>) {
        let Some((at, step)) = script.next() else { return };
        cluster.run_until(at);
        match step {
            Step::Start(node) => cluster.start(node),
            Step::Crash(node) => cluster.crash(node),
            Step::Leave(node) => cluster.leave(node),
            Step::Secrets(node, secrets) => cluster.set_secrets(node, &secrets()),
            Step::ClockJumps(node, secs) => cluster.clock_jumps(node, Duration::from_secs(secs)),
            Step::ClockStops(node) => cluster.clock_stops(node),
            Step::ClockResumes(node) => cluster.clock_resumes(node),
            Step::Freeze(node) => cluster.freeze(node),
            Step::Thaw(node) => cluster.thaw(node),
            Step::Lie(node, key) => cluster.lie(node, key),
        }
    }
}

impl Load {
    /// Returns the time of the next request after `at`. Intervals are distributed exponentially, unless the load is
    /// regular.
    fn next_after(&self, at: Duration, rng: &mut impl Rng) -> Option<Duration> {
        let random = -(1.0 - rng.random::<f64>()).ln();
        let wait = if self.regular { 1.0 } else { random } / self.rate;
        let next = at + Duration::from_secs_f64(wait);
        (next < self.until).then_some(next)
    }

    /// Returns the node that gets a request at the time `at`; `None` if no node serves requests.
    fn target(&self, at: Duration, cluster: &Cluster, rng: &mut impl Rng) -> Option<usize> {
        let serving = cluster.serving();
        if serving.is_empty() {
            return None;
        }
        let wanted = match self.spread {
            Spread::Even => None,
            Spread::Node(node) => Some(node),
            Spread::Moving(each) => Some((at.as_nanos() / each.as_nanos()) as usize % cluster.size()),
        };
        match wanted {
            Some(node) if serving.contains(&node) => Some(node),
            _ => Some(serving[rng.random_range(0..serving.len())]),
        }
    }
}
