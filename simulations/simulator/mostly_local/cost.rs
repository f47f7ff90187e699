//! How many decisions are local, and how many datagrams the others take. `docs/performance.md` has the tables.

use peerlimit_testkit::sim::{cluster::Traffic, env_number};

use super::*;

/// A name, a quota, a number of keys and the permits that each has used before, the seconds, and the choice of a key.
type Load = (&'static str, &'static str, (usize, u64), u64, fn(&mut Cluster) -> &'static str);

/// Returns by how much the loads are scaled down.
fn part() -> usize {
    if env_number("PEERLIMIT_FULL_LOAD").is_some() { 1 } else { 20 }
}

fn among(cluster: &mut Cluster, keys: std::ops::Range<usize>) -> &'static str {
    KEYS[cluster.rng.random_range(keys.start / part()..keys.end / part())]
}

/// The numbers of keys are those for 20,000 requests a second.
const LOADS: [Load; 7] = [
    ("quiet keys", "100 per 1m", (0, 0), 3, |cluster| among(cluster, 0..100_000)),
    ("a tenth over the quota", "100 per 1m", (600, 100), 4, |cluster| {
        let keys = if cluster.rng.random_bool(0.1) { 0..600 } else { 600..100_000 };
        among(cluster, keys)
    }),
    ("the end of a window", "100 per fixed 1m", (2_000, 60), 6, |cluster| among(cluster, 0..2_000)),
    ("a month at 80 %", "1000000 per calendar month", (100_000, 800_000), 2, |cluster| among(cluster, 0..100_000)),
    ("a month at 99 %", "1000000 per calendar month", (100_000, 990_000), 2, |cluster| among(cluster, 0..100_000)),
    ("half the rate of a second", "100 per 1s", (0, 0), 3, |cluster| among(cluster, 0..400)),
    ("at the rate, half empty", "100 per 1m", (12_000, 56), 4, |cluster| among(cluster, 0..12_000)),
];

/// Returns the datagrams for each request, and the part of the decisions that were local.
fn measure(nodes: usize, (_, quota, (used_keys, used), seconds, key): Load, scope: &str, mode: Mode) -> (f64, f64) {
    let mut cluster = start(1, nodes, quota, mode, |_| {});
    for (number, key) in KEYS[..used_keys / part()].iter().enumerate() {
        _ = cluster.decide_on(number % nodes, (scope, None, key), used);
        cluster.run_for(Duration::from_micros(20));
    }
    cluster.run_for(secs(2));
    cluster.traffic = Traffic::default();
    let sent = spray(&mut cluster, scope, 20_000 / part() as u32, secs(seconds), key) as f64;
    let local: u64 = (0..nodes).map(|node| cluster.table(node).stats().local_decisions).sum();
    (cluster.traffic.datagrams as f64 / sent, local as f64 / sent)
}

#[test]
fn no_load_costs_much_more_than_in_a_plain_exact_scope() {
    println!("| load | nodes | datagrams: ordinary | mostly local | plain exact | local |");
    let sizes: &[usize] = if part() == 1 { &[10, 30] } else { &[10] };
    for (nodes, load) in sizes.iter().flat_map(|nodes| LOADS.map(|load| (*nodes, load))) {
        let name = load.0;
        let (ordinary, _) = measure(nodes, load, "", Mode::PlainExact);
        let (exact, _) = measure(nodes, load, EXACT, Mode::PlainExact);
        let (datagrams, local) = measure(nodes, load, EXACT, Mode::MostlyLocal);
        println!("| {name} | {nodes} | {ordinary:.2} | {datagrams:.2} | {exact:.2} | {local:.2} |");
        assert!(datagrams <= 1.5 * exact, "{name}");
        let has_room = name.starts_with("a month") || name.ends_with("half empty");
        assert!(!has_room || nodes > 10 || local >= 0.95, "{name}");
        // The probes add two datagrams a second to each node.
        assert!(name != "quiet keys" || datagrams <= 1.1 * ordinary, "{name}");
    }
}

/// Each of 1,000 keys uses 80 % of its tokens, in requests that cost 500 to 4,000.
#[test]
fn costly_requests_need_fewer_datagrams_than_in_a_plain_exact_scope() {
    const RATE: u32 = 1_000 * 80_000 / 2_250 / 60;
    const REQUESTS: u32 = 58 * RATE;
    let [exact, local] = BOTH.map(|mode| {
        let mut cluster = start(1, 10, "100000 per 1m", mode, with_default_timeout);
        cluster.traffic = Traffic::default();
        for _ in 0..REQUESTS {
            let node = cluster.rng.random_range(0..10);
            let key = KEYS[cluster.rng.random_range(0..1_000)];
            let cost = cluster.rng.random_range(500..=4_000);
            cluster.call_for(node, None, key, Op::Decide { keep: 0 }, cost);
            cluster.run_for(secs(1) / RATE);
        }
        cluster.traffic.datagrams as f64 / f64::from(REQUESTS)
    });
    println!("| costly requests | mostly local: {local:.2} | plain exact: {exact:.2} |");
    assert!(local <= 1.5 && local < exact / 2.0, "{local}, {exact}");
}

#[test]
fn honest_clients_are_admitted_and_seldom_ask() {
    println!("| quota | nodes | local at half of the rate |");
    for (quota, nodes) in ["100 per 1m", "100 per fixed 1m"].into_iter().flat_map(|of| [(of, 3), (of, 10), (of, 30)]) {
        let mut cluster = start(1, nodes, quota, Mode::MostlyLocal, |_| {});
        for _ in 0..300 {
            let node = cluster.rng.random_range(0..nodes);
            send(&mut cluster, node, 1);
            // Random arrivals, 50 a minute on average.
            let gap = millis(1_200).mul_f64(-cluster.rng.random_range(1e-9..1.0_f64).ln());
            cluster.run_for(gap);
        }
        cluster.run_for(secs(1));
        let local = 1.0 - cluster.asked as f64 / 300.0;
        println!("| {quota} | {nodes} | {local:.3} |");
        assert_eq!(admitted(&cluster, KEY), 300, "{quota} on {nodes} nodes");
        assert!(local >= 0.95 || nodes > 10, "{quota} on {nodes} nodes: {local}");
    }
}
