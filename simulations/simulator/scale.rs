//! Large clusters: how fast updates travel, and how much traffic they cause.

use std::{fmt, time::Duration};

use peerlimit::{
    Quota, Secrets,
    gossip::{
        EngineConfig,
        wire::{MAX_DATAGRAM, MAX_NAME_LEN, NodeName},
    },
};
use peerlimit_testkit::sim::{cluster::Cluster, network::Link, oracle::Oracle};
use rand::RngExt;

struct Figures {
    nodes: usize,
    /// Propagation delay of an admission on an otherwise idle node.
    alone: Known,
    /// Propagation delay of an admission that comes 40 ms after a burst of 49 requests. It may be longer than on an
    /// idle node, because the burst uses up part of the node's datagram budget.
    fiftieth: Known,
    /// Traffic without load.
    idle: Rate,
    /// Accuracy for one hot key, whose load is ten times its quota; see `oracle::Tally`.
    ratio: f64,
    excess: f64,
}

/// How long an admission takes to reach another node: median, 99th percentile and maximum.
struct Known {
    p50: Duration,
    p99: Duration,
    all: Duration,
}

/// Traffic per node per second.
#[derive(Clone, Copy)]
struct Rate {
    datagrams: f64,
    bytes: f64,
}

impl fmt::Display for Figures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { nodes, alone, fiftieth, idle, ratio, excess } = self;
        write!(
            f,
            "{nodes} nodes: a single permit known after {alone}; the last of fifty after {fiftieth}; idle {idle}; "
        )?;
        write!(f, "hot key {ratio:.4} of a central bucket, {excess:.3} bursts above the envelope")
    }
}

impl fmt::Display for Known {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} (p50), {:?} (p99), {:?} (everywhere)", self.p50, self.p99, self.all)
    }
}

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.1} datagrams/s and {:.1} kB/s per node", self.datagrams, self.bytes / 1000.0)
    }
}

const QUOTA: Quota = Quota::per_second(100).burst(50);

/// A scope whose quota is so slow that no permit is refilled during a test.
const SLOW: &str = "slow";
const SLOW_QUOTA: Quota = Quota::per_hour(1).burst(50);

/// A scope for generating gossip traffic. Its small burst makes nodes in a large cluster publish every admission
/// immediately. Its rate is so high that no request is refused.
const ENDLESS: &str = "endless";
const ENDLESS_QUOTA: Quota = Quota::per_second(1_000_000).burst(50);

const BUSY_KEYS: usize = 1000;

const ROUNDS: usize = 20;

/// Starts a cluster, and measures it. Returns the cluster too, for further measurements.
fn measure(nodes: usize, seed: u64) -> (Figures, Cluster) {
    let mut cluster = Cluster::new(seed, nodes, QUOTA, Link::LAN, |_| {});
    for node in 0..nodes {
        let at = Duration::from_secs_f64(cluster.rng.random_range(0.0..5.0)).max(cluster.now);
        cluster.run_until(at.min(Duration::from_secs(5)));
        cluster.start(node);
    }
    cluster.add_scope(SLOW, SLOW_QUOTA);
    cluster.add_scope(ENDLESS, ENDLESS_QUOTA);
    let deadline = Duration::from_secs(120);
    while !cluster.all_see_all() {
        assert!(cluster.now < deadline, "{nodes} nodes did not find each other");
        cluster.run_for(Duration::from_secs(1));
    }
    // Wait until the nodes no longer gossip about the new members.
    cluster.run_for(Duration::from_secs(30));

    let idle = rate(&mut cluster, Duration::from_secs(10), |_| {});

    let alone = known(&mut cluster, 0, |cluster, origin, key| {
        assert!(cluster.spend(origin, SLOW, key, 49));
        // Wait until the node is idle again. Two seconds are enough to send the update three times, even to a thousand
        // nodes: each time costs half a second of the node's datagram budget.
        cluster.run_for(Duration::from_secs(2));
        assert!((0..nodes).all(|node| cluster.remaining_in(node, SLOW, key) == 1), "a node lacks updates of {key}");
    });
    let fiftieth = known(&mut cluster, ROUNDS, |cluster, origin, key| {
        for _ in 0..49 {
            assert!(cluster.spend(origin, SLOW, key, 1));
        }
        cluster.run_for(Duration::from_millis(40));
    });

    cluster.run_for(Duration::from_secs(2));
    let hot = cluster.digest("hot");
    let mut oracle = Oracle::new(QUOTA, Duration::from_millis(10));
    let begin = cluster.now;
    while cluster.now < begin + Duration::from_secs(10) {
        cluster.run_for(Duration::from_millis(1));
        let node = cluster.rng.random_range(0..nodes);
        let allowed = cluster.check(node, hot);
        oracle.arrival(cluster.now, allowed);
    }

    let figures = Figures { nodes, alone, fiftieth, idle, ratio: oracle.tally.ratio(), excess: oracle.tally.excess };
    (figures, cluster)
}

/// Measures the traffic while [`BUSY_KEYS`] keys are under load.
fn busy(cluster: &mut Cluster) -> Rate {
    let nodes = cluster.size();
    // Warm up first. An idle node may send several pushes back to back, which would distort this short measurement.
    for _ in 0..20 {
        for node in 0..nodes {
            assert!(cluster.spend(node, ENDLESS, "key", 1));
        }
        cluster.run_for(Duration::from_millis(20));
    }
    // Measure large clusters for only one second, because each request can take up memory on every node.
    let duration = Duration::from_secs(if nodes <= 300 { 3 } else { 1 });
    let keys: Vec<_> = (0..BUSY_KEYS).map(|key| cluster.digest(&format!("busy-{key}"))).collect();
    rate(cluster, duration, |cluster| {
        // Each key gets about 50 requests per second, which is half of its quota.
        for _ in 0..keys.len() / 20 {
            let key = keys[cluster.rng.random_range(0..keys.len())];
            let node = cluster.rng.random_range(0..nodes);
            let _allowed = cluster.check(node, key);
        }
    })
}

/// Measures how long the other nodes take to learn that the last permit of a key is spent.
///
/// Each round uses a different key and node. The callback `spend_others` prepares the round by spending all but one of
/// the key's permits.
fn known(cluster: &mut Cluster, first_origin: usize, spend_others: impl Fn(&mut Cluster, usize, &str)) -> Known {
    let mut known = Vec::new();
    for origin in first_origin..first_origin + ROUNDS {
        let key = origin.to_string();
        spend_others(cluster, origin, &key);
        let begin = cluster.now;
        assert!(cluster.spend(origin, SLOW, &key, 1));
        let mut waiting: Vec<usize> = (0..cluster.size()).filter(|node| *node != origin).collect();
        while !waiting.is_empty() {
            assert!(
                cluster.now < begin + Duration::from_secs(30),
                "{} nodes never received the update for key {key}",
                waiting.len()
            );
            cluster.run_for(Duration::from_micros(100));
            let before = waiting.len();
            waiting.retain(|node| cluster.remaining_in(*node, SLOW, &key) > 0);
            known.extend((waiting.len()..before).map(|_| cluster.now - begin));
        }
    }
    known.sort_unstable();
    let at = |part: usize| known[(known.len() * part / 100).min(known.len() - 1)];
    Known { p50: at(50), p99: at(99), all: at(100) }
}

/// Measures the traffic per node per second. The callback runs every millisecond, to generate load.
fn rate(cluster: &mut Cluster, over: Duration, mut each_millisecond: impl FnMut(&mut Cluster)) -> Rate {
    let (before, begin) = (cluster.traffic, cluster.now);
    while cluster.now < begin + over {
        cluster.run_for(Duration::from_millis(1));
        each_millisecond(cluster);
    }
    let per = cluster.size() as f64 * over.as_secs_f64();
    Rate {
        datagrams: (cluster.traffic.datagrams - before.datagrams) as f64 / per,
        bytes: (cluster.traffic.bytes - before.bytes) as f64 / per,
    }
}

#[test]
fn admission_reaches_a_hundred_nodes_within_100_ms() {
    let (figures, _) = measure(100, 1);
    println!("{figures}");
    assert!(figures.alone.all <= Duration::from_millis(10), "{figures}");
    assert!(figures.fiftieth.p99 <= Duration::from_millis(100), "{figures}");
    assert!(figures.idle.bytes <= 20_000.0, "{figures}");
    assert!((0.99..=1.01).contains(&figures.ratio), "{figures}");
    assert!(figures.excess <= 0.3, "{figures}");
}

#[test]
fn datagrams_never_exceed_the_maximum_length() {
    fn longest(config: &mut EngineConfig) {
        let label = format!("{:0<1$}", config.name.as_str(), MAX_NAME_LEN);
        config.name = NodeName::try_from(label).expect("the name fits");
        config.secrets = Some(Secrets::new([[7; 32]]).expect("one"));
    }
    const NODES: usize = 60;
    let mut cluster = Cluster::new(1, NODES, QUOTA, Link::LAN, longest);
    (0..NODES).for_each(|node| cluster.start(node));
    cluster.run_until_true("all nodes see each other", Duration::from_secs(60), Cluster::all_see_all);
    // Use enough keys and scopes that their updates fill whole datagrams. Vary the number of keys per scope.
    let scopes: Vec<String> = (0..20).map(|scope| format!("{scope}-").repeat(200)).collect();
    for scope in &scopes {
        cluster.add_scope(scope, SLOW_QUOTA);
    }
    let keys: Vec<String> = (0..50).map(|key| format!("{key}-").repeat(2_000)).collect();
    for node in 0..3 {
        for (number, scope) in scopes.iter().enumerate() {
            for key in &keys[..50 - 2 * number] {
                assert!(cluster.spend(node, scope, key, 1));
            }
        }
    }
    // Several nodes crash together, so that datagrams carry many membership updates.
    (50..NODES).for_each(|node| cluster.crash(node));
    let seen =
        cluster.run_until_true("all remaining nodes see each other", Duration::from_secs(60), Cluster::all_see_all);
    cluster.run_for(Duration::from_secs(10));
    for node in cluster.running_nodes() {
        for (number, scope) in scopes.iter().enumerate() {
            for key in &keys[..50 - 2 * number] {
                assert_eq!(cluster.remaining_in(node, scope, key), 47, "node {node} lacks updates");
            }
        }
        let stats = cluster.engine(node).stats();
        assert_eq!(stats.drops.total(), 0, "node {node}: {:?}", stats.drops);
    }
    let longest = cluster.longest_datagram;
    println!("longest datagram: {longest} bytes, of {:?}; crashes noticed after {seen:?}", cluster.traffic);
    // At least one datagram must be nearly full. Otherwise, the test would not check the maximum length.
    assert!((MAX_DATAGRAM - 30..=MAX_DATAGRAM).contains(&longest), "{longest} bytes");
}

/// Adds a node to a cluster that tracks many keys, one of which has no permits left. Returns how long the new node took
/// to start refusing that key, and how long it took to become ready.
fn newcomer_to(keys: u32) -> (Duration, Duration) {
    let quota = Quota::per_hour(10);
    let mut cluster = Cluster::new(1, 3, quota, Link::LAN, |_| {});
    cluster.start(0);
    cluster.start(1);
    cluster.run_for(Duration::from_secs(5));
    for key in 0..keys {
        let key = cluster.digest(&key.to_string());
        assert!(cluster.check(0, key));
        if u64::from(key.word() as u32) % 64 == 0 {
            cluster.run_for(Duration::from_millis(1));
        }
    }
    let busy = cluster.digest("busy");
    while cluster.check(1, busy) {}
    cluster.run_for(Duration::from_secs(60));
    for node in 0..2 {
        assert_eq!(cluster.engine(node).stats().cells, u64::from(keys) + 1, "node {node} lacks cells");
    }
    let (begin, before) = (cluster.now, cluster.traffic);
    cluster.start(2);
    let (mut enforced, mut seen) = (None, None);
    while cluster.serving().len() < 3 {
        assert!(cluster.now < begin + Duration::from_secs(60), "the newcomer did not become ready");
        cluster.run_for(Duration::from_millis(1));
        if cluster.remaining(2, busy) == 0 {
            enforced = enforced.or(Some(cluster.now - begin));
        }
        if cluster.all_see_all() {
            seen = seen.or(Some(cluster.now - begin));
        }
    }
    let ready = cluster.now - begin;
    assert!(seen.is_some_and(|seen| seen <= Duration::from_secs(2)), "joining took too long: {seen:?}");
    // The new node must download the state (about 30 bytes per key) only once, not once from every member.
    let bytes = cluster.traffic.bytes - before.bytes;
    assert!(bytes <= 60 * u64::from(keys) + 100_000, "{bytes} bytes for {keys} cells");
    assert_eq!(cluster.engine(2).stats().cells, u64::from(keys) + 1, "the newcomer lacks cells");
    assert_eq!(cluster.table(2).stats().keys, u64::from(keys) + 1);
    (enforced.unwrap_or(ready), ready)
}

#[test]
fn newcomer_enforces_a_limit_within_100_ms() {
    let (enforced, ready) = newcomer_to(50_000);
    println!("50,000 keys: busy key enforced after {enforced:?}, ready after {ready:?}");
    assert!(enforced < Duration::from_millis(100), "{enforced:?}");
    assert!(ready < Duration::from_secs(5), "{ready:?}");
}

/// Like `newcomer_enforces_a_limit_within_100_ms`, with a million keys.
#[test]
#[ignore = "takes a gigabyte"]
fn newcomer_catches_up_quickly_with_a_million_keys() {
    let (enforced, ready) = newcomer_to(1_000_000);
    println!("1,000,000 keys: busy key enforced after {enforced:?}, ready after {ready:?}");
    assert!(enforced < Duration::from_secs(5), "{enforced:?}");
    assert!(ready < Duration::from_secs(30), "{ready:?}");
}

/// Returns the cluster sizes to measure. `PEERLIMIT_NODES=300` selects a single size.
fn sizes() -> Vec<usize> {
    let one = std::env::var("PEERLIMIT_NODES").ok().and_then(|nodes| nodes.parse().ok());
    one.map_or_else(|| vec![100, 300, 1000], |nodes| vec![nodes])
}

/// Prints the figures of a join, and the traffic, for clusters that are too large for the usual tests.
#[test]
#[ignore = "takes minutes and five gigabytes"]
fn print_figures_for_100_to_1000_nodes() {
    for nodes in sizes() {
        let (figures, mut cluster) = measure(nodes, 1);
        println!("{figures}; {BUSY_KEYS} busy keys {}", busy(&mut cluster));
    }
}
