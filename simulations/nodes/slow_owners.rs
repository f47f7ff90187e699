//! A burst in a quiet scope, whose owner is slow to answer.

use std::time::Duration;

use peerlimit::{Exact, Limiter, Quota, Window};
use peerlimit_testkit::virtual_net::{Network, Process, TIMEOUT, network};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

const MS: fn(u64) -> Duration = Duration::from_millis;
const QUOTAS: [Quota; 3] =
    [Quota::per_calendar(60, Window::Day), Quota::per_day(60), Quota::per_sliding(60, Duration::from_secs(86_400))];

struct Service {
    network: Network,
    nodes: [Limiter; 4],
    owner: Process,
    /// The handles of the other nodes.
    peers: Vec<Exact>,
    key: u8,
}

impl Service {
    async fn start(quota: Quota, adjust: fn(Exact) -> Exact) -> Self {
        let network = network();
        let (nodes, [owner, ..]) = network.cluster::<4>(|| Limiter::builder(quota)).await;
        let handles = nodes.each_ref().map(|node| adjust(node.default_scope().exact()));
        sleep(MS(1_000)).await;
        for key in 0..=u8::MAX {
            let asked = Instant::now();
            handles[0].usage([key]).await.unwrap();
            // Only the owner needs no round trip.
            if asked.elapsed().is_zero() {
                return Self { network, nodes, owner, peers: handles[1..].to_vec(), key };
            }
        }
        panic!("the first node owns no key");
    }

    /// Lets each peer measure its round trip to the owner.
    async fn peek(&self) {
        let key = self.key;
        let peeks = self.peers.iter().cloned().map(|peer| async move { peer.usage([key]).await.unwrap() });
        JoinSet::from_iter(peeks).join_all().await;
    }

    /// Asks each of these nodes for the whole quota at once. Returns how many grant it.
    async fn granted(&self, peers: &[usize]) -> usize {
        let key = self.key;
        let handles = peers.iter().map(|peer| self.peers[*peer].clone());
        let requests = handles.map(|peer| async move { usize::from(peer.check_n([key], 60).await.unwrap().allowed) });
        JoinSet::from_iter(requests).join_all().await.into_iter().sum()
    }
}

fn patient(handle: Exact) -> Exact {
    handle.timeout(TIMEOUT).unwrap()
}

#[tokio::test(start_paused = true)]
async fn owner_that_dies_after_a_slow_answer_costs_no_second_quota() {
    let mut granted = Vec::new();
    for adjust in [patient, Exact::mostly_local] {
        // One of the pairs lacks the next owner, which then has not noticed the death itself.
        for (peers, quota) in [&[0, 1, 2][..], &[0, 1], &[0, 2], &[1, 2]].into_iter().zip(QUOTAS.into_iter().cycle()) {
            let service = Service::start(quota, adjust).await;
            tokio::join!(service.owner.pause_for(MS(220)), service.peek());
            sleep(MS(40)).await;
            service.owner.kill();
            granted.push(service.granted(peers).await);
        }
    }
    assert_eq!(granted, [1; 8]);
}

#[tokio::test(start_paused = true)]
async fn distant_owner_decides_if_its_round_trip_is_below_three_quarters_of_the_timeout() {
    let service = Service::start(QUOTAS[0], patient).await;
    service.network.set_delay_millis(180..=180);
    service.peek().await;
    sleep(MS(2_000)).await;
    service.peek().await;
    sleep(MS(2_000)).await;
    let timeouts = || service.nodes.each_ref().map(|node| node.stats().owner_timeouts);
    let before = timeouts();
    assert_eq!((service.granted(&[0, 1, 2]).await, timeouts()), (1, before));
}

#[tokio::test(start_paused = true)]
async fn repeats_that_queue_at_a_paused_owner_do_not_end_its_recall() {
    let service = Service::start(QUOTAS[0], |plain| plain.timeout(MS(96)).unwrap().mostly_local()).await;
    let from_a_share = async {
        sleep(MS(75)).await;
        service.peers[1].check([service.key]).await.unwrap().allowed
    };
    let ((), is_served, whole_quotas) =
        tokio::join!(service.owner.pause_for(MS(80)), from_a_share, service.granted(&[0]));
    assert_eq!((is_served, whole_quotas), (true, 0));
}
