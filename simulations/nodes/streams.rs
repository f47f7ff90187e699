//! Streams that pay as they go, on three nodes.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use peerlimit::{Configured, Limiter, OnTimeout, Quota, Reason, Rules, SpendError};
use peerlimit_testkit::{
    streams::{Ended, GAP, PIECE, open, stream, yearly},
    virtual_net::{Network, Process},
};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

const SECOND: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Mode {
    Approximate,
    Exact,
    MostlyLocal,
    Refuse,
    Fail,
}

const EXACT: [Mode; 4] = [Mode::Exact, Mode::MostlyLocal, Mode::Refuse, Mode::Fail];

fn all_modes() -> impl Iterator<Item = Mode> {
    EXACT.into_iter().chain([Mode::Approximate])
}

struct Cluster {
    network: Network,
    nodes: [Limiter; 3],
    processes: [Process; 3],
    limits: [Configured; 3],
}

impl Cluster {
    async fn start(mode: Mode, quota: Quota) -> Self {
        let network = Network::new(0);
        network.set_delay_millis(1..=2);
        let (nodes, processes) = network.settled_cluster::<3>(|| Limiter::builder(quota)).await;
        let limits = nodes.each_ref().map(|node| {
            let scope = node.scope("month", quota);
            let exact = || scope.exact().timeout(SECOND / 2).unwrap();
            match mode {
                Mode::Approximate => scope.into(),
                Mode::Exact => exact().into(),
                Mode::MostlyLocal => exact().mostly_local().into(),
                Mode::Refuse => exact().on_timeout(OnTimeout::Refuse).into(),
                Mode::Fail => exact().on_timeout(OnTimeout::Fail).into(),
            }
        });
        sleep(2 * SECOND).await;
        Self { network, nodes, processes, limits }
    }

    /// Runs streams of Ann on all nodes.
    async fn run_streams(&self, count: usize, length: u64) -> Vec<Ended> {
        let mut streams = JoinSet::new();
        for at in 0..count {
            streams.spawn(stream(open(&self.limits[at % 3], "ann").await, length));
        }
        streams.join_all().await
    }

    /// Starts an endless stream on the first node for each of 30 keys. Returns how many tokens each has sent.
    async fn start_endless_streams(&self) -> Vec<Arc<AtomicU64>> {
        let mut all = Vec::new();
        for key in 0..30 {
            let (budget, sent) = (open(&self.limits[0], &key.to_string()).await, Arc::new(AtomicU64::new(0)));
            all.push(Arc::clone(&sent));
            self.processes[0].spawn(async move {
                while budget.spend(1).await.is_ok() {
                    sent.fetch_add(1, Relaxed);
                    sleep(GAP).await;
                }
            });
            sleep(Duration::from_millis(37)).await;
        }
        all
    }

    /// Returns by how much the second node's count of each key exceeds its tokens.
    async fn overcharges(&self, sent: impl IntoIterator<Item = u64>) -> Vec<i64> {
        sleep(10 * SECOND).await;
        let mut overcharges = Vec::new();
        for (key, sent) in sent.into_iter().enumerate() {
            overcharges.push(self.limits[1].usage(key.to_string()).await.unwrap().used as i64 - sent as i64);
        }
        overcharges
    }

    fn count_datagrams(&self) -> Arc<AtomicU64> {
        let count = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&count);
        self.network.intercept(move |_| _ = counter.fetch_add(1, Relaxed));
        count
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.processes.iter().for_each(Process::kill);
    }
}

#[tokio::test(start_paused = true)]
async fn twenty_streams_get_exactly_the_rest_of_the_month() {
    for mode in EXACT {
        let cluster = Cluster::start(mode, yearly(2_000)).await;
        assert!(cluster.limits[0].check_n("ann", 463).await.unwrap().allowed);
        sleep(SECOND).await;
        let sent: u64 = cluster.run_streams(20, u64::MAX).await.iter().map(|ended| ended.sent).sum();
        sleep(SECOND).await;
        assert_eq!((sent, cluster.limits[1].usage("ann").await.unwrap().used), (1_537, 2_000), "{mode:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn stream_is_one_request_and_starts_no_lockout() {
    for mode in all_modes() {
        let cluster = Cluster::start(mode, yearly(1_000)).await;
        let own = &cluster.limits[0];
        for (has_lockout, requests) in [(false, 1), (true, 2)] {
            let rules = || if has_lockout { Rules::new().lockout(600 * SECOND) } else { Rules::new() };
            cluster.limits.iter().for_each(|limit| limit.scope().set_rules(rules()).unwrap());
            let key = has_lockout.to_string();
            assert_eq!(stream(open(own, &key).await, 2_000).await.sent, 1_000, "{mode:?}");
            assert_eq!((own.stats().allowed, own.stats().refused), (requests, 0), "{mode:?}");
            assert_eq!(own.peek(key).await.unwrap().reason(), Some(Reason::OverQuota), "{mode:?}");
        }
    }
}

/// The bucket is empty after the first pieces, so 240 tokens have to wait for their permits.
#[tokio::test(start_paused = true)]
async fn throttled_streams_send_few_datagrams_and_none_is_cut() {
    for mode in EXACT {
        let cluster = Cluster::start(mode, Quota::per_minute(120).burst(12 * PIECE)).await;
        let (datagrams, began) = (cluster.count_datagrams(), Instant::now());
        let streams = cluster.run_streams(12, 70).await;
        let (busy, time) = (datagrams.swap(0, Relaxed), began.elapsed());
        sleep(time).await;
        let idle = datagrams.load(Relaxed);
        let longest = streams.iter().map(|ended| ended.longest_wait).max().unwrap();
        println!("{mode:?}: {busy} datagrams in {time:?}, and {idle} when idle; longest wait {longest:?}");
        assert!(streams.iter().all(|ended| ended.sent == 70), "{mode:?}: {streams:?}");
        assert!(busy - idle < 240 * 4 && time < 130 * SECOND && longest < 35 * SECOND, "{mode:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn crash_of_an_owner_cuts_no_stream() {
    for mode in EXACT {
        let cluster = Cluster::start(mode, yearly(2_000)).await;
        let mut streams = JoinSet::new();
        for key in 0..30 {
            streams.spawn(stream(open(&cluster.limits[key % 2], &key.to_string()).await, 410));
        }
        sleep(5 * SECOND / 2).await;
        cluster.processes[2].kill();
        let streams = streams.join_all().await;
        assert!(streams.iter().all(|ended| ended.sent == 410), "{mode:?}: {streams:?}");
        assert_eq!(cluster.overcharges([410; 30]).await, [0; 30], "{mode:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn crash_of_a_serving_node_charges_at_most_one_piece_more() {
    for mode in all_modes() {
        let cluster = Cluster::start(mode, yearly(2_000)).await;
        let sent = cluster.start_endless_streams().await;
        sleep(2 * SECOND).await;
        cluster.processes[0].kill();
        let overcharges = cluster.overcharges(sent.iter().map(|sent| sent.load(Relaxed))).await;
        assert!(overcharges.iter().all(|excess| excess.unsigned_abs() <= PIECE), "{mode:?}: {overcharges:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn close_ends_the_streams_at_their_tokens() {
    for mode in all_modes() {
        let cluster = Cluster::start(mode, yearly(2_000)).await;
        let sent = cluster.start_endless_streams().await;
        sleep(SECOND).await;
        cluster.nodes[0].close().await;
        sleep(SECOND).await;
        assert_eq!(cluster.overcharges(sent.iter().map(|sent| sent.load(Relaxed))).await, [0; 30], "{mode:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn piece_of_a_dropped_or_settled_call_is_refunded() {
    for mode in [Mode::Exact, Mode::Refuse] {
        let cluster = Cluster::start(mode, yearly(2_000)).await;
        cluster.network.set_delay_millis(20..=20);
        let (own, mut interrupted) = (&cluster.limits[0], 0);
        for key in (0..8).map(|key| key.to_string()) {
            // The earlier cost would show a refund that is too large.
            assert!(own.check_n(&key, 300).await.unwrap().allowed);
            let budget = open(own, &key).await;
            let is_dropped = timeout(GAP / 2, budget.spend(100)).await.is_err();
            sleep(SECOND).await;
            let (late, ()) = tokio::join!(budget.spend(200), async {
                sleep(GAP / 2).await;
                budget.settle(45).await;
            });
            assert_eq!(late.err(), is_dropped.then_some(SpendError::Ended), "{mode:?}");
            interrupted += u32::from(is_dropped);
        }
        assert_ne!(interrupted, 0, "the peers own no key");
        assert_eq!(cluster.overcharges([345; 8]).await, [0; 8], "{mode:?}");
    }
}
