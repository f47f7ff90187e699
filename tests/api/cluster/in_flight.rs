//! In-flight limits in a cluster.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::SeqCst},
    },
    time::Duration,
};

use peerlimit::{Builder, InFlight, Limiter, OnTimeout, Quota, Secrets, SlotError, StaticDiscoverer};
use peerlimit_testkit::{
    virtual_net::{network, ready_nodes},
    wait_async::eventually,
};
use tokio::{task::JoinSet, time::timeout};

/// So long that no request times out, even on a busy machine.
const PATIENCE: Duration = Duration::from_secs(30);

fn builder() -> Builder {
    Limiter::builder(Quota::per_day(1))
        .secret(Secrets::new([[7; 32]]).unwrap())
        .suspicion_timeout(Duration::from_secs(600))
}

fn with_exports(node: Limiter, limit: u32) -> (Limiter, InFlight) {
    let exports = node.in_flight("exports", limit).timeout(PATIENCE).unwrap().on_timeout(OnTimeout::Fail);
    (node, exports)
}

/// Starts nodes on loopback. Each has an in-flight limit of `limit`.
async fn cluster<const N: usize>(limit: u32) -> [(Limiter, InFlight); N] {
    let mut nodes: Vec<(Limiter, InFlight)> = Vec::new();
    for _ in 0..N {
        let seeds = StaticDiscoverer::new(nodes.iter().map(|(node, _)| node.local_addr().unwrap().to_string()));
        let node = builder().bind(([127, 0, 0, 1], 0).into()).discover(seeds).start().await.unwrap();
        nodes.push(with_exports(node, limit));
    }
    eventually("all nodes are ready", || nodes.iter().all(|(node, _)| node.is_ready() && node.members().len() == N))
        .await;
    nodes.try_into().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_and_cancelled_callers_share_the_limit() {
    let nodes = cluster::<3>(2).await;
    let running = Arc::new(AtomicU32::new(0));
    let mut clients = JoinSet::new();
    for client in 0..12 {
        let (exports, running) = (nodes[client % 3].1.max_wait(PATIENCE), Arc::clone(&running));
        clients.spawn(async move {
            for turn in 0..20 {
                let patience = if turn % 2 == 0 { PATIENCE * 2 } else { Duration::from_micros(turn * 200) };
                let Ok(slot) = timeout(patience, exports.acquire("acme")).await else { continue };
                let _slot = slot.unwrap();
                assert!(running.fetch_add(1, SeqCst) < 2);
                tokio::time::sleep(Duration::from_millis(1)).await;
                running.fetch_sub(1, SeqCst);
            }
        });
    }
    clients.join_all().await;
    let exports = nodes[0].1.max_wait(PATIENCE);
    let _both = (exports.acquire("acme").await.unwrap(), exports.acquire("acme").await.unwrap());
    assert!(matches!(nodes[1].1.acquire("acme").await, Err(SlotError::Busy { limit: 2, .. })));
}

#[tokio::test(start_paused = true)]
async fn distant_newcomer_takes_over_more_slots_than_fit_into_a_datagram() {
    let network = network();
    // An owner repeats its inquiry before the holder's first datagrams are acknowledged.
    network.set_delay_millis(150..=150);
    let (holder, seed) = network.start(builder()).await;
    let (_holder, on_holder) = with_exports(holder, 1);
    let mut slots = Vec::new();
    for key in 0..120 {
        slots.push(on_holder.acquire([key]).await.unwrap());
    }
    let (_newcomer, on_newcomer) = with_exports(network.start(builder().discover(vec![seed.addr()])).await.0, 1);
    tokio::time::sleep(Duration::from_secs(5)).await;
    for key in 0..10 {
        assert!(matches!(on_newcomer.acquire([key]).await, Err(SlotError::Busy { .. })), "key {key}");
        let _slot = on_newcomer.acquire([200 + key]).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn closed_node_frees_its_slots_and_follows_on_timeout() {
    let [(first, on_first), (_second, on_second)] = ready_nodes(builder).await.map(|node| with_exports(node, 1));
    let _slot = on_first.acquire("acme").await.unwrap();
    assert!(on_second.acquire("acme").await.is_err());
    let waiting = tokio::spawn(on_first.max_wait(Duration::MAX).acquire("acme"));
    tokio::task::yield_now().await;
    first.close().await;
    assert!(!waiting.await.unwrap().unwrap_err().is_refusal());
    let _freed = on_second.acquire("acme").await.unwrap();

    let closed = |on_timeout, key| on_first.on_timeout(on_timeout).acquire(key);
    assert!(matches!(closed(OnTimeout::Refuse, "new").await, Err(SlotError::Unconfirmed { .. })));
    assert!(closed(OnTimeout::Decide, "new").await.is_ok() && closed(OnTimeout::Decide, "acme").await.is_err());
}

#[tokio::test(start_paused = true)]
async fn lone_node_grants_slots() {
    let [(_node, exports)] = ready_nodes(builder).await.map(|node| with_exports(node, 1));
    for _ in 0..100 {
        let _slot = exports.acquire("acme").await.unwrap();
        assert!(exports.acquire("acme").await.is_err());
    }
}

/// Prints the time of one acquisition, and of moving the keys of a full node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes some seconds"]
async fn weekly_full_node_keeps_its_slots_when_an_owner_leaves() {
    const KEYS: u32 = 100_000;
    let [(_holder, holding), (_other, asking), (leaving, _)] = cluster(1).await;
    let acquire_all = async |limit: &InFlight| {
        let (begin, mut slots) = (std::time::Instant::now(), Vec::new());
        for first in (0..KEYS).step_by(1_000) {
            let calls: JoinSet<_> = (first..first + 1_000).map(|key| limit.acquire(key.to_le_bytes())).collect();
            slots.extend(calls.join_all().await.into_iter().flatten());
        }
        println!("{} of {KEYS} granted in {:?}", slots.len(), begin.elapsed());
        slots
    };
    let slots = acquire_all(&holding).await;
    assert_eq!(slots.len(), KEYS as usize);
    leaving.close().await;
    assert_eq!(acquire_all(&asking).await.len(), 0);
    drop(slots);
    assert_eq!(acquire_all(&asking.max_wait(PATIENCE)).await.len(), KEYS as usize);
}
