//! Exact scopes that refuse after a timeout, with one permit per key and day. No voucher may pass twice.

mod faults;
mod majority;
mod plans;
mod settlements;

use std::{
    collections::BTreeMap,
    fmt,
    sync::{LazyLock, Mutex},
    time::Duration,
};

use peerlimit::{
    Quota,
    crdt::{Digest, RunId},
    gossip::EngineConfig,
};
use peerlimit_testkit::sim::{
    cluster::{Cluster, Waiting},
    network::Link,
    play_seeds,
};
use rand::{RngExt as _, seq::IndexedRandom as _};

/// Default number of seeds for each test, and for each of its two networks.
const SEEDS: u64 = 5;
const TIMEOUT: Duration = millis(200);
/// The number of addresses. A deploy uses a new one for each node.
const ADDRESSES: usize = 40;

static NAMES: LazyLock<Vec<String>> = LazyLock::new(|| (0..20_000).map(|at| format!("voucher-{at}")).collect());

const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// A cluster whose clients redeem vouchers.
struct Shop {
    cluster: Cluster,
    permits: u64,
    /// The number of vouchers issued so far.
    issued: usize,
    next_address: usize,
}

/// The result of one run, or the sum of several.
#[derive(Clone, Debug, Default)]
struct Figures {
    /// For each voucher that has passed too often, when it first passed.
    repeated: Vec<Duration>,
    permits: u64,
    /// Permits that no client has got, not even after the faults.
    lost: u64,
    requests: u64,
    timed_out: u64,
    has_packet_loss: bool,
}

impl fmt::Display for Figures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { repeated, permits, lost, requests, timed_out, .. } = self;
        write!(f, "{} repeated and {lost} lost of {permits}; {timed_out} of {requests} timed out", repeated.len())
    }
}

impl Shop {
    /// Starts a cluster, and lets it run for six seconds without a request. Each voucher has `permits` permits.
    fn open(seed: u64, nodes: usize, link: Link, permits: u64, tune: fn(&mut EngineConfig)) -> Self {
        let mut cluster = Cluster::new(seed, ADDRESSES, Quota::per_day(permits), link, tune);
        cluster.trace = std::env::var_os("PEERLIMIT_SEED").is_some();
        cluster.waiting_for_owners = Waiting { timeout: TIMEOUT, refuses: true };
        cluster.seeds = (0..nodes).collect();
        (0..nodes).for_each(|node| cluster.start(node));
        cluster.run_for(secs(6));
        Self { cluster, permits, issued: 0, next_address: nodes }
    }

    /// Starts a node at a new address. From now on, discovery finds the running nodes.
    fn add_node(&mut self) -> usize {
        let node = self.next_address;
        self.next_address += 1;
        self.cluster.seeds = self.cluster.running_nodes();
        self.cluster.seeds.push(node);
        self.cluster.start(node);
        node
    }

    fn redeem(&mut self, voucher: usize) {
        if let Some(node) = self.cluster.serving().choose(&mut self.cluster.rng).copied() {
            self.cluster.request(node, &NAMES[voucher]);
        }
    }

    /// Issues a voucher. Several clients try it at once, and others try two older vouchers.
    fn issue(&mut self) {
        let voucher = self.issued;
        self.issued += 1;
        (0..=self.permits).for_each(|_| self.redeem(voucher));
        [10, 1_000].into_iter().filter_map(|back| voucher.checked_sub(back)).for_each(|old| self.redeem(old));
    }

    /// Issues about 200 vouchers per second.
    fn sell(&mut self, time: Duration) {
        let end = self.cluster.now + time;
        while self.cluster.now < end {
            self.issue();
            let gap = Duration::from_micros(self.cluster.rng.random_range(0..10_000));
            self.cluster.run_until(end.min(self.cluster.now + gap));
        }
    }

    /// Issues 100 vouchers in 5 ms, so that a fault finds requests in every state.
    fn rush(&mut self) {
        for _ in 0..100 {
            self.issue();
            self.cluster.run_for(Duration::from_micros(50));
        }
    }

    /// Waits until the cluster has recovered, and then tries every voucher again.
    fn close(mut self) -> Figures {
        self.cluster.run_for(secs(1));
        let requests = self.cluster.requests.len();
        self.cluster.run_until_true("the cluster is whole", secs(60), Cluster::all_see_all);
        self.cluster.run_for(secs(3));
        for voucher in 0..self.issued {
            (0..self.permits).for_each(|_| self.redeem(voucher));
            self.cluster.run_for(Duration::from_micros(200));
        }
        self.cluster.run_for(secs(1));
        let (under_load, afterwards) = self.cluster.requests.split_at(requests);
        let late: Vec<_> = afterwards.iter().filter(|request| request.timed_out).collect();
        assert!(late.len() <= 1 && self.cluster.pending.is_empty(), "timed out after the recovery: {late:?}");

        let mut passes: BTreeMap<&str, Vec<Duration>> = BTreeMap::new();
        for request in self.cluster.requests.iter().filter(|request| request.allowed) {
            passes.entry(request.key).or_default().push(request.decided);
        }
        let repeated = passes.iter().filter(|(_, times)| times.len() as u64 > self.permits);
        if self.cluster.trace {
            repeated.clone().for_each(|(voucher, times)| eprintln!("{voucher} passed at {times:?}"));
        }
        let permits = self.issued as u64 * self.permits;
        Figures {
            repeated: repeated.map(|(_, times)| times[0]).collect(),
            permits,
            lost: permits - passes.values().map(|times| self.permits.min(times.len() as u64)).sum::<u64>(),
            requests: requests as u64,
            timed_out: under_load.iter().filter(|request| request.timed_out).count() as u64,
            ..Figures::default()
        }
    }
}

/// Calls `run` with several seeds, without loss and with 10 % loss. Prints the sums of the results, and the worst.
fn play(name: &str, run: impl Fn(u64, Link) -> Figures + Sync, check: impl Fn(&Figures) -> bool + Sync) {
    for loss in [0.0, 0.1] {
        let results = Mutex::new(Vec::new());
        play_seeds(name, SEEDS, |seed, _| {
            let figures = Figures { has_packet_loss: loss > 0.0, ..run(seed, Link::LAN.with_loss(loss)) };
            assert!(check(&figures), "seed {seed}, loss {loss}: {figures}; first passed at {:?}", figures.repeated);
            results.lock().expect("no thread panics while it holds the lock").push(figures);
        });
        let results = results.into_inner().expect("no thread panics while it holds the lock");
        let mut sum = Figures::default();
        for figures in &results {
            sum.repeated.extend(&figures.repeated);
            (sum.permits, sum.lost) = (sum.permits + figures.permits, sum.lost + figures.lost);
            (sum.requests, sum.timed_out) = (sum.requests + figures.requests, sum.timed_out + figures.timed_out);
        }
        let worst = |of: fn(&Figures) -> u64| results.iter().map(of).max().unwrap_or_default();
        let (lost, timed_out) = (worst(|run| run.lost), worst(|run| run.timed_out));
        println!("{name}, loss {loss}: {sum}; at most {lost} lost and {timed_out} timed out in one run");
    }
}

/// Returns a cluster size from 2 to 6.
fn size(seed: u64) -> usize {
    2 + (seed as usize + 1) % 5
}

/// Returns the run with the highest rendezvous hash for a key. All releases must agree on it.
fn owner_among(runs: &[RunId], digest: Digest) -> Option<&RunId> {
    let word = u64::from_le_bytes(*digest.to_bytes().first_chunk().expect("a digest has 16 bytes"));
    runs.iter().max_by_key(|run| {
        let mixed = run.raw() ^ word;
        let mixed = (mixed ^ mixed >> 33).wrapping_mul(0xff51_afd7_ed55_8ccd);
        let mixed = (mixed ^ mixed >> 33).wrapping_mul(0xc4ce_b9fe_1a85_ec53);
        mixed ^ mixed >> 33
    })
}
