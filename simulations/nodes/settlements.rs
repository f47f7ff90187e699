//! Settlements beside a crash, a close, a stall, or a change of the rules.

use std::time::Duration;

use peerlimit::{Configured, Limiter, Quota, Reservation};
use peerlimit_testkit::{
    changes::Nodes,
    log::Log,
    shop::Mode,
    streams::yearly,
    virtual_net::{DELIVERY_TIME, Network, Process, TIMEOUT, network},
};
use tokio::{task::JoinSet, time::sleep};

const WITH_OWNERS: [Mode; 3] = [Mode::Exact, Mode::MostlyLocal, Mode::FailClosed];
/// What each key has used before its stream. A second refund would lower it.
const EARLIER: u64 = 300;
const HELD: u64 = 500;
const DELIVERED: u64 = 6;
/// A piece is too large for a share, so a mostly local scope asks the owner too.
const MONTH: Quota = yearly(1_000);
/// Longer than the detection of a crash, and the repair of a lost update.
const REST: Duration = Duration::from_secs(15);

const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// Three nodes, of which the first one serves the streams, and the second one reads the counts.
struct Cluster {
    network: Network,
    nodes: [Limiter; 3],
    processes: [Process; 3],
    limits: [Configured; 3],
}

impl Cluster {
    async fn start(mode: Mode, quota: Quota) -> Self {
        Self::with_timeout(mode, quota, TIMEOUT).await
    }

    async fn with_timeout(mode: Mode, quota: Quota, timeout: Duration) -> Self {
        let network = network();
        let (nodes, processes) = network.settled_cluster::<3>(|| Limiter::builder(Quota::REFUSE_ALL)).await;
        let limits = nodes.each_ref().map(|node| mode.limit(&node.scope("tokens", quota), timeout));
        for limit in &limits {
            let _begins_hand_over = limit.peek("").await;
        }
        sleep(millis(3_000)).await;
        Self { network, nodes, processes, limits }
    }

    /// Opens one stream for each key.
    async fn open(&self, keys: u32, earlier: u64) -> Vec<Reservation> {
        let mut open = Vec::new();
        for first in (0..keys).step_by(500) {
            let stream = |limit: Configured, key: [u8; 4]| async move {
                assert!(earlier == 0 || limit.check_n(key, earlier).await.unwrap().allowed);
                let (decision, stream) = limit.meter(key, HELD).await.unwrap();
                assert!(decision.allowed);
                stream.spend(DELIVERED).await.unwrap();
                stream
            };
            let streams = (first..keys.min(first + 500)).map(|key| stream(self.limits[0].clone(), key.to_be_bytes()));
            open.extend(JoinSet::from_iter(streams).join_all().await);
        }
        open
    }

    /// Afterwards, no owner is quiet, so each would get its refunds at once.
    async fn ask_all_owners(&self) {
        let peeks = JoinSet::from_iter((0..20_u8).map(|key| self.limits[0].peek([key])));
        assert!(peeks.join_all().await.iter().all(Result::is_ok));
    }

    /// Returns how many keys have a count above `right`, and how many one below it.
    fn wrong(&self, keys: u32, right: u64) -> [usize; 2] {
        let counts = Vec::from_iter((0..keys).map(|key| self.limits[1].scope().usage(key.to_be_bytes()).used));
        [u64::gt, u64::lt].map(|is_wrong| counts.iter().filter(|count| is_wrong(count, &right)).count())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.processes.iter().for_each(Process::kill);
    }
}

#[tokio::test(start_paused = true)]
async fn refunds_outlast_an_idle_owner_that_was_killed() {
    for mode in WITH_OWNERS {
        for before in [0, 5, 100, 500, 2_000].map(millis) {
            let cluster = Cluster::start(mode, MONTH).await;
            let open = cluster.open(30, EARLIER).await;
            sleep(millis(2_000)).await;
            cluster.processes[2].kill();
            sleep(before).await;
            drop(open);
            sleep(REST).await;
            assert_eq!(cluster.wrong(30, EARLIER + DELIVERED), [0, 0], "{mode:?}, {before:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn refunds_outlast_an_owner_that_is_killed_after_a_slow_answer() {
    for mode in WITH_OWNERS {
        let cluster = Cluster::start(mode, MONTH).await;
        let open = cluster.open(30, EARLIER).await;
        sleep(millis(2_000)).await;
        tokio::join!(biased; cluster.processes[2].pause_for(millis(200)), cluster.ask_all_owners());
        cluster.processes[2].kill();
        sleep(millis(20)).await;
        drop(open);
        sleep(REST).await;
        assert_eq!(cluster.wrong(30, EARLIER + DELIVERED), [0, 0], "{mode:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn no_refund_counts_twice_if_its_owner_pauses_at_any_step_under_loss() {
    for mode in WITH_OWNERS {
        for (delay, pause) in (0..6).flat_map(|delay| [400, 2_000, 9_000].map(|pause| (delay, pause))) {
            let cluster = Cluster::start(mode, MONTH).await;
            let open = cluster.open(30, EARLIER).await;
            sleep(millis(2_000)).await;
            cluster.network.set_loss(0.1);
            drop(open);
            sleep(millis(delay)).await;
            cluster.processes[2].pause_for(millis(pause)).await;
            sleep(millis(3_000)).await;
            cluster.network.set_loss(0.0);
            sleep(REST).await;
            assert_eq!(cluster.wrong(30, EARLIER + DELIVERED), [0, 0], "{mode:?}, {delay} ms, {pause} ms");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn lone_refund_fits_into_a_timeout_of_five_round_trips() {
    for mode in WITH_OWNERS {
        let cluster = Cluster::start(mode, MONTH).await;
        cluster.network.set_delay_millis(50..=50);
        for stream in cluster.open(12, 0).await {
            sleep(millis(1_000)).await;
            stream.settle(DELIVERED).await;
        }
        sleep(REST).await;
        assert_eq!((cluster.wrong(12, DELIVERED), cluster.nodes[0].stats().owner_timeouts), ([0, 0], 0), "{mode:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn close_settles_its_streams_beside_an_owner_that_has_just_crashed() {
    for (mode, cost) in WITH_OWNERS.into_iter().flat_map(|mode| [(mode, DELIVERED), (mode, HELD + 100)]) {
        // The timeout outlasts the close.
        let cluster = Cluster::with_timeout(mode, MONTH, millis(5_000)).await;
        let open = cluster.open(300, EARLIER).await;
        open.iter().for_each(|stream| stream.set_cost_if_dropped(cost));
        sleep(millis(2_000)).await;
        cluster.ask_all_owners().await;
        cluster.processes[2].kill();
        cluster.nodes[0].close().await;
        sleep(REST).await;
        assert_eq!(cluster.wrong(300, EARLIER + cost), [0, 0], "{mode:?}, {cost}");
    }
}

#[tokio::test(start_paused = true)]
async fn close_sends_no_request_for_permits_that_a_token_bucket_has_partly_regained() {
    let cluster = Cluster::start(Mode::Exact, Quota::per_hour(1_000)).await;
    let _open = cluster.open(300, 0).await;
    sleep(millis(60_000)).await;
    cluster.ask_all_owners().await;
    cluster.processes[2].kill();
    cluster.nodes[0].close().await;
    sleep(REST).await;
    assert_eq!(cluster.wrong(300, 0), [0, 0]);
}

#[tokio::test(start_paused = true)]
async fn refund_of_a_close_does_not_overtake_its_admission() {
    for mode in Mode::ALL {
        for (earlier, age) in [0, EARLIER].into_iter().flat_map(|earlier| [0, 50, 150].map(|age| (earlier, age))) {
            let cluster = Cluster::start(mode, yearly(100_000)).await;
            for key in 0..30_u32 {
                assert!(cluster.limits[0].check_n(key.to_be_bytes(), earlier).await.unwrap().allowed);
            }
            sleep(DELIVERY_TIME).await;
            let _open = cluster.open(30, 0).await;
            sleep(millis(age)).await;
            cluster.nodes[0].close().await;
            sleep(REST).await;
            assert_eq!(cluster.wrong(30, earlier + DELIVERED), [0, 0], "{mode:?}, {earlier}, {age} ms");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn first_cost_during_a_close_replaces_the_estimate() {
    for mode in Mode::ALL {
        let cluster = Cluster::start(mode, MONTH).await;
        let (_, open) = cluster.limits[0].reserve(0_u32.to_be_bytes(), HELD).await.unwrap();
        sleep(DELIVERY_TIME).await;
        tokio::join!(biased; cluster.nodes[0].close(), async { open.add_cost(DELIVERED) });
        sleep(REST).await;
        assert_eq!(cluster.wrong(1, DELIVERED), [0, 0], "{mode:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn refunds_that_find_the_queue_of_a_stalled_node_full_count_once() {
    for mode in WITH_OWNERS {
        let cluster = Cluster::start(mode, MONTH).await;
        let open = cluster.open(2_000, EARLIER).await;
        sleep(millis(2_000)).await;
        tokio::join!(biased; cluster.processes[0].stall_for(millis(1_500)), async { drop(open) });
        sleep(REST).await;
        assert_eq!(cluster.wrong(2_000, EARLIER + DELIVERED), [0, 0], "{mode:?}");
    }
}

async fn nodes(mode: Mode) -> Nodes<impl Fn(&str, Quota) -> Vec<Configured>> {
    let cluster = Cluster::start(mode, MONTH).await;
    let create = move |name: &str, quota| {
        let Cluster { nodes, .. } = &cluster;
        nodes.iter().map(|node| mode.limit(&node.scope(name, quota), TIMEOUT)).collect()
    };
    Nodes { create, delivery: DELIVERY_TIME }
}

#[tokio::test(start_paused = true)]
async fn settlements_reach_the_counts_of_a_renamed_plan_without_a_warning() {
    for mode in Mode::ALL {
        let (nodes, log) = (nodes(mode).await, Log::default());
        let _capturing = log.capture_thread_up_to(tracing::Level::WARN);
        nodes.check_renamed_plans().await;
        nodes.check_renamed_plan_with_a_start().await;
        nodes.check_passing_rules().await;
        assert_eq!(log.take(), "", "{mode:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn calls_without_a_plan_reach_the_counts_of_the_plans() {
    for mode in Mode::ALL {
        nodes(mode).await.check_calls_without_a_plan().await;
    }
}

#[tokio::test(start_paused = true)]
async fn exemptions_of_the_admissions_decide_on_their_settlements() {
    for mode in Mode::ALL {
        nodes(mode).await.check_exemptions().await;
    }
}

#[tokio::test(start_paused = true)]
async fn settlements_keep_the_quotas_of_their_buckets() {
    for mode in Mode::ALL {
        nodes(mode).await.check_upgrades().await;
        nodes(mode).await.check_downgrades().await;
        nodes(mode).await.check_large_costs_after_downgrades().await;
    }
}
