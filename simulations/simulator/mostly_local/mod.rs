//! Exact scopes that are mostly local.
//!
//! | module | checks |
//! |---|---|
//! | `attacks` | what bursts get, and random clients that know the design |
//! | `depths` | the same for a client that causes no recall, down to the last permit |
//! | `schedules` | the same for priorities, plans, refunds and other settings |
//! | `cost` | how many decisions are local, and how many datagrams the others take |
//! | `faults` | silent members, deploys, packet loss, and the reports about them |
//! | `refunds` | refunds whose owner leaves |

mod attacks;
mod cost;
mod depths;
mod faults;
mod refunds;
mod schedules;

use std::{sync::LazyLock, time::Duration};

use peerlimit::{Op, gossip::Summing, table::RecallTimeout};
use peerlimit_testkit::sim::{
    cluster::{Cluster, EXACT},
    network::Link,
};
use rand::RngExt as _;

use crate::simulator::fixed_windows::{MARCH, secs};

const KEY: &str = "ann";
static KEYS: LazyLock<Vec<&'static str>> = LazyLock::new(|| (0..100_000).map(|key| &*key.to_string().leak()).collect());

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    PlainExact,
    MostlyLocal,
}

const BOTH: [Mode; 2] = [Mode::PlainExact, Mode::MostlyLocal];

const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Starts a cluster at the beginning of a month. Each node has a spare address for its successor.
fn start(seed: u64, nodes: usize, quota: &str, mode: Mode, tune: impl FnOnce(&mut Cluster)) -> Cluster {
    let mut cluster = Cluster::new(seed, 2 * nodes, quota.parse().expect("a valid quota"), Link::LAN, |_| {});
    cluster.is_mostly_local = mode == Mode::MostlyLocal;
    tune(&mut cluster);
    (0..2 * nodes).for_each(|node| cluster.set_date(node, MARCH - secs(6)));
    cluster.seeds = (0..nodes).collect();
    (0..nodes).for_each(|node| cluster.start(node));
    cluster.run_for(secs(7));
    cluster.run_until_true("all are ready", secs(60), |of| of.serving().len() == nodes && of.all_see_all());
    cluster
}

/// Sets the one-way delay, and a timeout of ten round trips or 50 ms. Also lets the nodes sum, which would keep
/// admissions from the owner unless it spares this scope.
fn with_delay(micros: u64) -> impl Fn(&mut Cluster) + Copy {
    move |cluster| {
        cluster.link = Link::LAN.with_delay(Duration::from_micros(micros));
        cluster.waiting_for_owners.timeout = (20 * cluster.link.delay).max(millis(50));
        cluster.tune = Box::new(|config| config.summing = Summing::Always);
    }
}

/// Sets the timeout of a mostly local handle whose program sets none.
fn with_default_timeout(cluster: &mut Cluster) {
    cluster.waiting_for_owners.timeout = RecallTimeout::DEFAULT;
}

/// Returns the owner of a key. A request for no permits always goes there.
fn owner_of(cluster: &mut Cluster, key: &'static str) -> usize {
    (0..2).for_each(|node| _ = cluster.call_for(node, None, key, Op::Decide { keep: 0 }, 0));
    cluster.run_for(cluster.link.delay * 10);
    cluster.requests.clear();
    cluster.owner.expect("one of two nodes has asked the owner")
}

fn send(cluster: &mut Cluster, node: usize, requests: u64) {
    (0..requests).for_each(|_| cluster.request(node, KEY));
}

/// Sends a whole quota of 100 to each node at one instant. All nodes take their shares, and the owner, whichever node it
/// is, gets requests for the rest before any update. Only a recall keeps the quota then.
fn ambush(cluster: &mut Cluster, key: &'static str) {
    for node in cluster.serving() {
        cluster.call_together(node, &[(key, 1); 100]);
    }
}

/// Sends requests at this rate to random nodes that are awake. Returns their number.
fn spray(
    cluster: &mut Cluster,
    scope: &str,
    rate: u32,
    time: Duration,
    key: impl Fn(&mut Cluster) -> &'static str,
) -> u64 {
    let end = cluster.now + time;
    let nodes: Vec<_> = cluster.serving().into_iter().filter(|node| !cluster.is_frozen(*node)).collect();
    let mut sent = 0;
    while cluster.now < end {
        let node = nodes[cluster.rng.random_range(0..nodes.len())];
        let key = key(cluster);
        if scope == EXACT {
            cluster.request(node, key);
        } else {
            _ = cluster.decide_on(node, (scope, None, key), 1);
        }
        sent += 1;
        cluster.run_for(secs(1) / rate);
    }
    sent
}

fn admitted(cluster: &Cluster, key: &str) -> u64 {
    cluster.requests.iter().filter(|request| request.allowed && request.key == key).count() as u64
}
