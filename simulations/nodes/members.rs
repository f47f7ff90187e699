//! What healthy members make of a node that returns from a cut, that ends, or that joins a large cluster.

use std::time::Duration;

use peerlimit::{
    Builder, InFlight, Limiter, OnTimeout, PartitionPolicy, Quota, Slot, Window, crdt::DigestKey, gossip::owner_among,
};
use peerlimit_testkit::{
    log::Log,
    virtual_net::{Direction, Network, TIMEOUT, network},
};
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep},
};

const MS: fn(u64) -> Duration = Duration::from_millis;
const KEYS: u8 = 24;

fn builder() -> Builder {
    Limiter::builder(Quota::per_calendar(100, Window::Year)).max_memory(4 << 20)
}

fn slots(node: &Limiter) -> InFlight {
    node.in_flight("slots", 1).timeout(TIMEOUT).unwrap().on_timeout(OnTimeout::Refuse).max_wait(MS(100_000))
}

/// Lets a node take the only slot of a key, and another node wait for it. The task returns when that node got it.
async fn contest(holder: &Limiter, waiter: &Limiter, key: u8) -> (Slot, JoinHandle<Instant>) {
    let (slot, slots) = (slots(holder).acquire([key]).await.unwrap(), slots(waiter));
    let waiting = tokio::spawn(async move {
        while slots.acquire([key]).await.is_err() {
            sleep(MS(100)).await;
        }
        Instant::now()
    });
    (slot, waiting)
}

#[tokio::test(start_paused = true)]
async fn node_that_returns_from_a_cut_expels_no_healthy_member() {
    let log = Log::default();
    let _capture = log.capture_thread();
    for seed in 0..20 {
        let network = Network::new(seed);
        let (nodes, processes) =
            network.settled_cluster::<5>(|| builder().on_partition(PartitionPolicy::Majority)).await;
        let mut contests = Vec::new();
        for key in 0..KEYS {
            contests.push(contest(&nodes[usize::from(key) % 4], &nodes[usize::from(key + 1) % 4], key).await);
        }
        network.set_loss(0.1);
        network.cut(&[&processes[4]], Direction::Outgoing);
        sleep(MS(12_000 + seed * 50)).await;
        network.heal();
        sleep(MS(6_000)).await;

        let (text, cut) = (log.take(), format!("addr={}", processes[4].addr()));
        let of_cut_node = format!("run={}}}", nodes[4].members().iter().find(|member| member.is_self).unwrap().run);
        let drops = text.lines().filter(|line| line.contains("member down") && !line.contains(&of_cut_node));
        let (right, wrong): (Vec<_>, Vec<_>) = drops.partition(|line| line.contains(&cut));
        assert_eq!((right.len() >= 4, wrong), (true, Vec::new()), "seed {seed}");
        assert_eq!(contests.iter().filter(|(_, waiting)| waiting.is_finished()).count(), 0, "seed {seed}");
        contests.iter().for_each(|(_, waiting)| waiting.abort());
    }
}

#[tokio::test(start_paused = true)]
async fn slots_are_free_right_after_a_close_or_the_detection_of_a_crash() {
    for closes in [true, false] {
        let (nodes, processes) = network().settled_cluster::<5>(builder).await;
        let mut contests = Vec::new();
        for key in 0..KEYS {
            contests.push(contest(&nodes[4], &nodes[0], key).await);
        }
        let mut gone = Instant::now();
        if closes {
            nodes[4].close().await;
        } else {
            processes[4].vanish();
            while nodes[..4].iter().any(|node| node.members().len() == 5) {
                sleep(MS(10)).await;
            }
            assert!(gone.elapsed() < MS(7_000), "{:?}", gone.elapsed());
            gone = Instant::now();
        }
        for (_slot, waiting) in contests {
            let wait = waiting.await.unwrap().saturating_duration_since(gone);
            assert!(wait < MS(150), "{wait:?}, closes: {closes}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn bursts_get_their_quota_while_a_node_joins_60_others() {
    let network = network();
    let (mut nodes, mut addrs) = (Vec::new(), Vec::new());
    for count in 0..=60 {
        sleep(MS(if count == 60 { 7_000 } else { 30 })).await;
        let (node, process) = network.start(builder().discover(addrs.clone())).await;
        addrs.push(process.addr());
        nodes.push(node);
    }
    let runs = Vec::from_iter(nodes.iter().map(|node| node.members().iter().find(|it| it.is_self).unwrap().run));
    let hasher = DigestKey::PUBLIC.hasher("");
    let is_moved = |key: &[u8; 4]| owner_among(runs.iter().copied(), hasher.digest(key)) == Some(runs[60]);
    let limits = Vec::from_iter(nodes.iter().map(|node| node.default_scope().exact().timeout(TIMEOUT).unwrap()));

    // The newcomer needs some round trips to learn of the members.
    sleep(MS(40)).await;
    let mut bursts = Vec::new();
    for key in (0..).map(u32::to_be_bytes).filter(is_moved).take(36) {
        let mut calls = Vec::new();
        for call in 0..250 {
            let limit = limits[call % 60].clone();
            calls.push(tokio::spawn(async move { limit.check(key).await.unwrap().allowed }));
            if call % 25 == 24 {
                sleep(MS(1)).await;
            }
        }
        bursts.push(calls);
    }
    let mut admitted = [0; 36];
    for (admitted, calls) in admitted.iter_mut().zip(bursts) {
        for call in calls {
            *admitted += u32::from(call.await.unwrap());
        }
    }
    assert_eq!(admitted, [100; 36]);
}
