//! Ordinary starts and restarts, in which a node could take itself for the first of a new cluster.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use peerlimit::{Builder, CountsStatus, DiscoverError, Discoverer, ProblemKind};
use peerlimit_testkit::virtual_net::{Network, Process, TcpFault, network};
use tokio::time::{Instant, sleep, timeout};

use super::sick_members::service::{Kind, MILLIS, MONTH, Node, Program, SECS, Service};

const KEYS: u8 = 20;
pub(super) const ALL_KEYS: usize = KEYS as usize * Kind::ALL.len();

pub(super) async fn start(process: Process, builder: Builder) -> Node {
    Node::start(process, builder, Program::CURRENT).await
}

/// Returns the settings of a node that lists no peers.
pub(super) fn builder(network: &Network) -> Builder {
    Service { network: network.clone(), healthy: Vec::new() }.builder()
}

pub(super) fn without_tcp(network: &Network) -> Process {
    let process = network.process();
    network.disturb_tcp(&process, TcpFault::Blocked);
    process
}

/// Requests the whole month of each key, in each kind of limit. Returns the number of admissions.
pub(super) async fn spend(node: &Node) -> usize {
    let mut admitted = 0;
    for limits in node.limits.values() {
        for key in 0..KEYS {
            admitted += usize::from(limits.month.check_n([key], MONTH).await.unwrap().allowed);
        }
    }
    admitted
}

/// Starts a cluster whose months were spent so long ago that no update repeats them.
pub(super) async fn spent_service(size: usize) -> Service {
    let service = Service::start(network(), size).await;
    assert_eq!(spend(service.node(0)).await, ALL_KEYS);
    sleep(SECS(60)).await;
    service
}

#[tokio::test(start_paused = true)]
async fn restart_of_all_beside_a_node_without_tcp_keeps_each_kind_of_count() {
    let mut service = spent_service(3).await;
    let stuck = start(without_tcp(&service.network), service.builder()).await;
    sleep(SECS(60)).await;
    let mut stopped = Vec::new();
    for node in service.healthy.drain(..) {
        node.close().await;
        stopped.push((node.process.successor(), node.limiter.snapshot()));
    }
    for (process, snapshot) in stopped {
        let builder = service.builder().discover(vec![stuck.process.addr()]).restore(snapshot);
        service.healthy.push(start(process, builder).await);
    }
    sleep(SECS(30)).await;
    for limits in stuck.limits.values() {
        let _decision = limits.month.check("other").await.unwrap();
    }
    sleep(SECS(1)).await;
    assert_eq!(spend(service.node(0)).await, 0);
    for (kind, limits) in &service.node(1).limits {
        assert!(limits.month.check("new").await.unwrap().allowed, "{kind:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn rollout_without_tcp_stalls_right_after_a_healthy_one() {
    let mut service = spent_service(3).await;
    for _ in 0..3 {
        let node = start(service.network.process(), service.builder()).await;
        assert_eq!(node.limiter.wait_for_counts().await, CountsStatus::Complete);
        service.healthy.push(node);
        service.healthy.remove(0).close().await;
    }
    sleep(SECS(60)).await;
    let node = start(without_tcp(&service.network), service.builder()).await;
    assert_eq!(timeout(SECS(1_200), node.limiter.wait_for_counts()).await.ok(), None);
    service.network.repair_tcp(&node.process);
    assert_eq!((node.limiter.wait_for_counts().await, spend(&node).await), (CountsStatus::Complete, 0));
}

#[tokio::test(start_paused = true)]
async fn node_waits_for_a_network_policy_that_is_late() {
    for delay in [6, 30].map(SECS) {
        let service = spent_service(2).await;
        let process = service.network.process();
        service.network.partition(&[&process]);
        let node = start(process, service.builder()).await;
        assert_eq!(timeout(delay, node.limiter.wait_for_counts()).await.ok(), None);
        let problems = node.limiter.health().problems;
        let problem = problems.iter().find(|problem| problem.kind == ProblemKind::NoCounts).unwrap();
        assert!(problem.description.ends_with("it waits for up to 37 s"), "{problem}");
        service.network.heal();
        assert_eq!((node.limiter.wait_for_counts().await, spend(&node).await), (CountsStatus::Complete, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn listed_host_delays_a_new_cluster_only_if_it_is_off() {
    for (is_off, seconds) in [(false, 2), (true, 37)] {
        let network = network();
        let listed = network.process();
        if is_off {
            listed.vanish();
        }
        let began = Instant::now();
        let node = start(network.process(), builder(&network).discover(vec![listed.addr()])).await;
        assert_eq!(node.limiter.wait_for_counts().await, CountsStatus::Complete);
        assert_eq!(began.elapsed().as_secs(), seconds);
    }
}

/// A DNS name behind a cache that keeps each answer for 30 seconds.
#[derive(Clone, Default)]
struct CachedName(Arc<Mutex<Zone>>);

#[derive(Default)]
struct Zone {
    pods: Vec<SocketAddr>,
    cached: Option<(Instant, Vec<SocketAddr>)>,
}

impl Discoverer for CachedName {
    async fn discover(&self) -> Result<Vec<SocketAddr>, DiscoverError> {
        let Zone { pods, cached } = &mut *self.0.lock().unwrap();
        cached.take_if(|(at, _)| at.elapsed() >= SECS(30));
        Ok(cached.get_or_insert_with(|| (Instant::now(), pods.clone())).1.clone())
    }
}

#[tokio::test(start_paused = true)]
async fn quick_rollouts_of_one_replica_outlast_a_dns_cache() {
    // The rollouts begin at each age of the cached answer.
    for delay in (0..18).map(|step| MILLIS(60_000 + step * 1_700)) {
        let (network, name) = (network(), CachedName::default());
        let start_pod = async || {
            let process = network.process();
            name.0.lock().unwrap().pods.push(process.addr());
            let pod = start(process, builder(&network).discover(name.clone())).await;
            assert_eq!(pod.limiter.wait_for_counts().await, CountsStatus::Complete);
            pod
        };
        let mut pod = start_pod().await;
        sleep(SECS(1)).await;
        assert_eq!(spend(&pod).await, ALL_KEYS);
        sleep(delay).await;
        for _ in 0..2 {
            let old = std::mem::replace(&mut pod, start_pod().await);
            old.close().await;
            old.process.vanish();
            name.0.lock().unwrap().pods.remove(0);
        }
        assert_eq!(spend(&pod).await, 0, "{delay:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn seed_that_lists_only_itself_gets_the_counts_back() {
    for size in [2, 3] {
        let network = network();
        let hosts = Vec::from_iter((0..size).map(|_| network.process()));
        let restart = async |host: &Process| {
            let node = start(host.successor(), builder(&network).discover(vec![hosts[0].addr()])).await;
            assert_eq!(node.limiter.wait_for_counts().await, CountsStatus::Complete);
            node
        };
        let mut nodes = Vec::new();
        for host in &hosts {
            nodes.push(restart(host).await);
        }
        sleep(SECS(1)).await;
        assert_eq!(spend(&nodes[0]).await, ALL_KEYS);
        for deploy in 0..5 {
            sleep(SECS(60) + MILLIS(deploy * 2_300)).await;
            for (node, host) in nodes.iter_mut().zip(&hosts) {
                node.close().await;
                sleep(MILLIS(300) + SECS(deploy * 5)).await;
                *node = restart(host).await;
                assert_eq!(spend(node).await, 0, "deploy {deploy} of {size} nodes");
            }
        }
    }
}

/// The first node to be ready has the counts, and the others must then copy them from it.
#[tokio::test(start_paused = true)]
async fn nodes_that_start_together_report_no_problem() {
    for (seed, gap) in (0..40).zip([0, 20, 90, 250].map(MILLIS).into_iter().cycle()) {
        let (network, name) = (Network::new(seed), ListedPods::default());
        let mut nodes = Vec::<Node>::new();
        for step in 0..400 {
            if nodes.len() < 5 && MILLIS(10) * step >= gap * nodes.len() as u32 {
                let process = network.process();
                name.0.lock().unwrap().push(process.addr());
                nodes.push(start(process, builder(&network).discover(name.clone())).await);
            }
            for node in nodes.iter().filter(|node| node.limiter.is_ready()) {
                assert_eq!(node.limiter.health().problems, [], "seed {seed}");
            }
            sleep(MILLIS(10)).await;
        }
        assert!(nodes.iter().all(|node| node.limiter.counts_status() == CountsStatus::Complete), "seed {seed}");
    }
}

/// A DNS name without a cache.
#[derive(Clone, Default)]
struct ListedPods(Arc<Mutex<Vec<SocketAddr>>>);

impl Discoverer for ListedPods {
    async fn discover(&self) -> Result<Vec<SocketAddr>, DiscoverError> {
        Ok(self.0.lock().unwrap().clone())
    }
}

#[tokio::test(start_paused = true)]
async fn node_that_returns_after_an_hour_undoes_no_reset_and_no_refund() {
    let service = spent_service(3).await;
    let month = |turn| service.node(turn).limits[&Kind::Approximate].month.scope();
    service.network.partition(&[&service.node(2).process]);
    assert!(month(2).check("bob").allowed);
    sleep(Duration::from_secs(600)).await;
    month(0).reset([0]);
    month(0).refund([1], 15);
    sleep(Duration::from_secs(55 * 60)).await;
    service.network.heal();
    sleep(SECS(120)).await;
    for turn in 0..3 {
        let used = [&[0][..], &[1], &[2], b"bob"].map(|key| month(turn).usage(key).used);
        assert_eq!(used, [0, MONTH - 15, MONTH, 1], "node {turn}");
    }
}
