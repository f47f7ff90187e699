//! Limits that fail closed, with keys far from their limit. Such admissions are broadcast late and only once, so their
//! receipts alone must carry them through a fault.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use peerlimit::{Builder, Exact, Limiter, OnTimeout, PartitionPolicy, Quota, Reason, Scope, Window};
use peerlimit_testkit::{
    sim::play_some_or_all,
    virtual_net::{Network, Process, TIMEOUT},
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use tokio::time::sleep;

use crate::nodes::shop::in_virtual_time;

const LIMIT: u64 = 100;
const KEYS: usize = 30;

struct Node {
    limiter: Limiter,
    process: Process,
    exact: Exact,
}

/// What the clients of one key have got.
#[derive(Clone, Copy, Debug, Default)]
struct Tally {
    admitted: u64,
    /// Calls that have timed out, or have ended with their node. They may stay charged.
    unanswered: u64,
}

struct Service {
    net: Network,
    nodes: Vec<Node>,
    quota: Quota,
    builder: fn() -> Builder,
    rng: StdRng,
    tallies: Arc<Mutex<[Tally; KEYS]>>,
}

fn by_default() -> Builder {
    Limiter::builder(Quota::per_second(1))
}

impl Node {
    fn new(limiter: Limiter, process: Process, quota: Quota) -> Self {
        let exact = limiter.scope("limit", quota).exact().on_timeout(OnTimeout::Refuse);
        Self { limiter, process, exact: exact.timeout(TIMEOUT).expect("a valid timeout") }
    }
}

impl Service {
    /// Starts a cluster whose keys all have their owners. The seed chooses the kind of quota.
    async fn start<const N: usize>(seed: u64, builder: fn() -> Builder) -> Self {
        let window = |kind| format!("{LIMIT}/{kind} 30d").parse().expect("a valid quota");
        let quotas =
            [Quota::per_calendar(LIMIT, Window::Year), Quota::per_day(LIMIT), window("sliding"), window("fixed")];
        let quota = quotas[seed as usize % quotas.len()];
        let net = Network::new(seed);
        let (limiters, processes) = net.settled_cluster::<N>(builder).await;
        let nodes: Vec<_> =
            limiters.into_iter().zip(processes).map(|(limiter, process)| Node::new(limiter, process, quota)).collect();
        sleep(Duration::from_secs(3)).await;
        for node in &nodes {
            assert!(node.exact.check("first").await.expect("a decision").allowed);
        }
        Self { net, nodes, quota, builder, rng: StdRng::seed_from_u64(seed), tallies: Arc::default() }
    }

    async fn join(&mut self) {
        let peers: Vec<_> = self.nodes.iter().map(|node| node.process.addr()).collect();
        let (limiter, process) = self.net.start((self.builder)().discover(peers)).await;
        self.nodes.push(Node::new(limiter, process, self.quota));
    }

    /// Calls random nodes that are ready, at random times. Returns the number of calls.
    async fn load(&mut self, per_second: u32, millis: u64, call: impl Fn(&Self, &Node, u64)) -> u64 {
        let mut calls = 0;
        for _ in 0..millis {
            for _ in 0..40 {
                if self.rng.random_ratio(per_second, 40_000) {
                    let key = self.rng.random();
                    let ready: Vec<_> = self.nodes.iter().filter(|node| node.limiter.is_ready()).collect();
                    let node = ready.choose(&mut self.rng).expect("a node is ready");
                    call(self, node, key);
                    calls += 1;
                }
            }
            sleep(Duration::from_millis(1)).await;
        }
        calls
    }

    /// Spends about ten permits a second of each key.
    async fn serve(&mut self, millis: u64) {
        self.load(10 * KEYS as u32, millis, request_known_key).await;
    }

    /// Waits for the recovery, spends the rest of each key, and returns what each has got in all.
    async fn spend_the_rest(mut self) -> [Tally; KEYS] {
        self.net.set_loss(0.0);
        sleep(Duration::from_secs(20)).await;
        for key in 0..KEYS {
            let exact = &self.nodes.choose(&mut self.rng).expect("a node runs").exact;
            while request(exact.clone(), key, Arc::clone(&self.tallies)).await {}
        }
        *self.tallies.lock().expect("no task has panicked")
    }
}

/// Returns whether the request was admitted.
async fn request(exact: Exact, key: usize, tallies: Arc<Mutex<[Tally; KEYS]>>) -> bool {
    tallies.lock().expect("no task has panicked")[key].unanswered += 1;
    let decision = exact.check(key.to_be_bytes()).await.expect("a decision");
    let tally = &mut tallies.lock().expect("no task has panicked")[key];
    tally.admitted += u64::from(decision.allowed);
    tally.unanswered -= u64::from(decision.reason() != Some(Reason::OwnerTimeout));
    decision.allowed
}

fn request_known_key(service: &Service, node: &Node, key: u64) {
    node.process.spawn(request(node.exact.clone(), key as usize % KEYS, Arc::clone(&service.tallies)));
}

fn request_new_key(_: &Service, node: &Node, key: u64) {
    let exact = node.exact.clone();
    node.process.spawn(async move { exact.check(key.to_be_bytes()).await });
}

/// Plays a fault on four nodes with 10 % loss, with each kind of quota, and with and without `Majority`.
fn play(name: &str, fault: impl AsyncFn(&mut Service) + Sync) {
    play_some_or_all(name, [8, 80], |seed, _| {
        in_virtual_time(async {
            let with_majority = || by_default().on_partition(PartitionPolicy::Majority);
            let mut service =
                Service::start::<4>(seed, if seed / 4 % 2 == 0 { by_default } else { with_majority }).await;
            service.net.set_loss(0.1);
            service.serve(500 + seed % 100).await;
            fault(&mut service).await;
            let quota = service.quota;
            for tally in service.spend_the_rest().await {
                let is_right = tally.admitted <= LIMIT && tally.admitted + tally.unanswered >= LIMIT;
                assert!(is_right, "seed {seed}, {quota}: {tally:?}");
            }
        });
    });
}

#[test]
fn crash_repeats_no_permit_of_a_quiet_key() {
    play("receipts::crash", async |service| {
        service.nodes.remove(1).process.kill();
        service.serve(500).await;
    });
}

#[test]
fn deploy_repeats_no_permit_of_a_quiet_key() {
    play("receipts::deploy", async |service| {
        for _ in 0..2 {
            service.join().await;
            service.serve(1_000).await;
            let Node { limiter, process, .. } = service.nodes.remove(0);
            process.spawn(async move { limiter.close().await });
            service.serve(500).await;
        }
    });
}

#[test]
fn paused_owner_repeats_no_permit_of_a_quiet_key() {
    // After the longer pause, its peers have declared the owner down.
    for secs in [1, 12] {
        play("receipts::pause", async |service| {
            let paused = service.nodes.remove(1);
            paused.process.pause();
            sleep(Duration::from_secs(secs - 1)).await;
            service.serve(1_000).await;
            paused.process.resume();
            service.nodes.push(paused);
            service.serve(1_000).await;
        });
    }
}

/// Only the owner and one peer have an admission until its broadcast, so these permits pass twice.
#[test]
fn two_crashes_repeat_the_last_permits_of_quiet_keys() {
    const RUNS: u64 = 80;
    let repeated = |seed| {
        in_virtual_time(async {
            let mut service = Service::start::<4>(seed, by_default).await;
            service.load(1_000, 150 + seed, request_known_key).await;
            service.nodes.drain(2..).for_each(|node| node.process.kill());
            service.spend_the_rest().await.iter().map(|tally| tally.admitted.saturating_sub(LIMIT)).sum::<u64>()
        })
    };
    let mean = (0..RUNS).map(repeated).sum::<u64>() as f64 / RUNS as f64;
    println!("{mean:.1} permits pass twice in each run");
    assert!((0.7..1.6).contains(&mean), "{mean}");
}

/// Returns how many datagrams a cluster sends for each call, if all keys are new.
fn datagrams_per_call<const N: usize>(per_second: u32) -> f64 {
    in_virtual_time(async {
        let mut service = Service::start::<N>(0, by_default).await;
        let datagrams = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&datagrams);
        service.net.intercept(move |_| _ = counter.fetch_add(1, Relaxed));
        let calls = service.load(per_second, 5_000, request_new_key).await;
        datagrams.load(Relaxed) as f64 / calls as f64
    })
}

#[test]
fn quiet_keys_share_their_broadcasts() {
    let found = [datagrams_per_call::<3>(200), datagrams_per_call::<10>(200), datagrams_per_call::<10>(2_000)];
    println!("datagrams for each call: {found:.1?}");
    for (found, expected) in found.into_iter().zip([3.3, 10.7, 4.3]) {
        assert!((found / expected - 1.0).abs() <= 0.1, "{found} datagrams for each call, not {expected}");
    }
}

/// Sends bursts to approximate keys, with 10 % loss. Returns by how much they overshoot on average.
async fn mean_excess(net: &Network, scopes: &[Scope], mut pass_a_millisecond: impl AsyncFnMut()) -> f64 {
    const BURSTS: u32 = 200;
    let mut rng = StdRng::seed_from_u64(0);
    net.set_loss(0.1);
    let mut admitted = 0;
    for key in 0..BURSTS {
        for _ in 0..2 * LIMIT {
            admitted += u64::from(scopes.choose(&mut rng).expect("a node runs").allow(key.to_be_bytes()));
            pass_a_millisecond().await;
        }
    }
    admitted as f64 / f64::from(BURSTS) - LIMIT as f64
}

/// Returns the [`mean_excess`] beside this many strict calls a second.
fn excess_of_a_neighbour(per_second: u32) -> f64 {
    in_virtual_time(async {
        let mut service = Service::start::<4>(0, by_default).await;
        let scopes: Vec<_> = service.nodes.iter().map(|node| node.limiter.scope("neighbour", service.quota)).collect();
        let net = service.net.clone();
        mean_excess(&net, &scopes, async || _ = service.load(per_second, 1, request_new_key).await).await
    })
}

/// A lost frame of quiet keys leaves a gap in its sender's versions, which must not hold up the later pushes.
#[test]
fn lost_broadcasts_let_no_neighbour_overshoot_more() {
    let [alone, beside] = [0, 300].map(excess_of_a_neighbour);
    assert!(beside <= 1.2 * alone, "{beside} beside strict calls, and {alone} alone");
}

/// A lost flush leaves such a gap too.
#[tokio::test(start_paused = true)]
async fn lost_frames_hold_up_no_pushes_in_a_cluster_without_strict_limits() {
    let net = Network::new(0);
    let builder = || Limiter::builder(Quota::per_calendar(LIMIT, Window::Year));
    let (nodes, _processes) = net.settled_cluster::<4>(builder).await;
    let mut rng = StdRng::seed_from_u64(1);
    let quiet_keys = async || {
        if rng.random_ratio(1, 10) {
            assert!(nodes.choose(&mut rng).expect("a node runs").allow(rng.random::<u64>().to_be_bytes()));
        }
        sleep(Duration::from_millis(1)).await;
    };
    let excess = mean_excess(&net, &nodes.each_ref().map(|node| node.default_scope().clone()), quiet_keys).await;
    println!("excess of each key: {excess}");
    assert!(excess <= 2.6, "{excess}");
}

/// A neighbour's flood leaves the log room for less than a second, so anti-entropy would come too late for a lost frame.
#[test]
fn lost_broadcasts_cause_no_partial_merge_with_a_short_log() {
    let call = |service: &Service, node: &Node, key: u64| match key % 31 {
        0 => request_new_key(service, node, key),
        _ => _ = node.limiter.scope("flood", Quota::per_second(1_000)).allow(key.to_be_bytes()),
    };
    play_some_or_all("receipts::short_log", [2, 16], |seed, _| {
        in_virtual_time(async {
            let mut service = Service::start::<4>(seed, || by_default().max_memory(1 << 20)).await;
            service.load(3_100, 2_000, call).await;
            // Only first copies get lost, and none of the flood's large frames.
            let mut seen = BTreeSet::new();
            service.net.intercept(move |datagram| {
                let is_new = datagram.payload.len() < 200 && seen.insert((datagram.to, datagram.payload.clone()));
                if is_new && seen.len() % 10 == 0 {
                    datagram.delay = None;
                }
            });
            service.load(3_100, 6_000, call).await;
            let merges: Vec<_> = service.nodes.iter().map(|node| node.limiter.health().partial_merges).collect();
            assert_eq!(merges, [0; 4], "seed {seed}");
        });
    });
}
