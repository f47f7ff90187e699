//! Declarative test scenarios: the nodes, the load, the faults and the expected outcome.

use std::{collections::BTreeMap, time::Duration};

use peerlimit::{
    Quota,
    gossip::{EngineConfig, Preset, Secrets},
};
use rand::{Rng, RngExt, SeedableRng, rngs::Xoshiro256PlusPlus};

use super::{
    cluster::{Cluster, Waiting},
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
    /// Scheduled actions, such as crashing a node.
    pub script: Vec<(Duration, Step)>,
    /// Nodes that start at the beginning. `script` can start other nodes later.
    pub first: std::ops::Range<usize>,
    pub duration: Duration,
    /// Changes the settings of each engine before it starts.
    pub tune: fn(&mut EngineConfig),
    /// The settings of the exact scope, if the scenario uses it.
    pub waiting: Option<Waiting>,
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
    /// All requests go to the given node, or to random nodes while that node is unavailable.
    Node(usize),
    /// One node at a time gets all requests. The load moves to the next node at this interval.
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
    /// Restarts the node's clock from where it stopped.
    ClockResumes(usize),
    /// Stops the process of the node.
    Freeze(usize),
    /// Resumes the process of the node after [`Step::Freeze`].
    Thaw(usize),
    /// Makes the node send its peers a forged update for this key; see [`Cluster::lie`].
    Lie(usize, &'static str),
}

/// A request, and how the cluster and the central bucket each decided it.
#[derive(Clone, Copy, Debug)]
pub struct Arrival {
    pub at: Duration,
    pub node: usize,
    pub key: &'static str,
    /// Whether the cluster admitted the request.
    pub allowed: bool,
    /// Whether a single central bucket would have admitted the request.
    pub central: bool,
}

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
    /// Returns how many requests for `key` the cluster admitted in the given time range.
    pub fn admitted(&self, key: &'static str, seconds: std::ops::Range<u64>) -> u64 {
        seconds.filter_map(|second| self.seconds.get(&(key, second))).map(|tally| tally.admitted).sum()
    }

    /// Returns how many requests for `key` the central bucket admitted in the given time range.
    pub fn central(&self, key: &'static str, seconds: std::ops::Range<u64>) -> u64 {
        seconds.filter_map(|second| self.seconds.get(&(key, second))).map(|tally| tally.central).sum()
    }

    /// Returns how many requests for `key` the cluster refused in the given time range.
    pub fn refused(&self, key: &'static str, seconds: std::ops::Range<u64>) -> u64 {
        let tallies = seconds.filter_map(|second| self.seconds.get(&(key, second)));
        tallies.map(|tally| tally.offered - tally.admitted).sum()
    }

    pub fn tally_of(&self, key: &'static str) -> Tally {
        self.keys.get(key).copied().unwrap_or_default()
    }

    /// Returns the tally of the alphabetically first key. Meant for scenarios with only one key.
    pub fn tally(&self) -> Tally {
        self.keys.values().next().copied().unwrap_or_default()
    }

    /// Checks that gossip delay explains any overshoot of the quota. For example, suppose that at most 5 permits are
    /// admitted while an update is on its way ([`Scenario::update_delay`]). The overshoot must then be at most 5 + 1.
    /// docs/guarantees.md derives this bound.
    ///
    /// The bound requires that every node considers all other nodes alive. On lossy links, nothing is checked.
    pub fn check_bound(&self) {
        if self.cluster.link.loss > 0.0 {
            return;
        }
        for (key, tally) in &self.keys {
            let above = tally.excess * self.burst as f64;
            let bound = tally.within_update_delay + 1;
            assert!(
                above <= bound as f64,
                "{}, seed {}: {key}: quota exceeded by {above:.1} permits, at most {bound} allowed",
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
    /// Returns a load that is spread randomly over the nodes. The rate is per second, and the times are in seconds.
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

    /// Returns a load of `count` requests to random nodes, 10 ms apart. The start time is in seconds.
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
    /// Returns a LAN scenario with no load and no faults. The quota is 100 per second, with a burst of 50.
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
            waiting: None,
            check: |_| {},
        }
    }

    pub fn on(self, link: Link) -> Self {
        Self { link, ..self }
    }

    /// Returns the longest time that an admission takes to reach all nodes: one round of urgent pushes plus the longest
    /// network delay. Assumes no packet loss and a nearly empty bucket; updates for fuller buckets are sent less often.
    pub fn update_delay(&self) -> Duration {
        let pace = Preset::default().pace();
        let peers = self.nodes.saturating_sub(1) as u32;
        let round = pace.push_gap.max(Duration::from_secs(1) / pace.datagram_budget * peers);
        self.link.delay.mul_f64(1.0 + self.link.jitter) + round
    }

    /// Schedules an action at the given time, in seconds.
    pub fn at(mut self, secs: f64, step: Step) -> Self {
        self.script.push((Duration::from_secs_f64(secs), step));
        self
    }

    pub fn load(mut self, load: Load) -> Self {
        self.load.push(load);
        self
    }

    /// Runs the scenario. If `trace` is set, prints the nodes' events, and each request on which the cluster and the
    /// central bucket disagree.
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
        cluster.waiting_for_owners = self.waiting.unwrap_or(cluster.waiting_for_owners);
        // Use a separate RNG for the requests, so that they stay the same when the engine's code changes.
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
    /// Returns the time of the next request. Requests follow a Poisson process, unless `regular` is set.
    fn next_after(&self, at: Duration, rng: &mut impl Rng) -> Option<Duration> {
        let random = -(1.0 - rng.random::<f64>()).ln();
        let wait = if self.regular { 1.0 } else { random } / self.rate;
        let next = at + Duration::from_secs_f64(wait);
        (next < self.until).then_some(next)
    }

    /// Picks the node that receives a request. Returns `None` if no node is available.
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
