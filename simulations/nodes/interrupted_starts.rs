//! Starts beside nodes that vanish or have given up, and from snapshots that are old, or were saved during a start.

use std::time::Duration;

use peerlimit::{CountsStatus, DiscoverError, Discoverer};
use peerlimit_testkit::{
    log::Log,
    virtual_net::{Process, network},
};
use tokio::time::{Instant, sleep, timeout};

use super::{
    sick_members::service::{Kind, MILLIS, Node, SECS, Service},
    starts::{ALL_KEYS, builder, spend, spent_service, start, without_tcp},
};

const COUNTS_TIMEOUT: Duration = Duration::from_secs(900);

/// Returns the status of a node, and the whole seconds for which it has waited. Gives up after an hour.
async fn wait(node: &Node) -> (CountsStatus, u64) {
    let began = Instant::now();
    let _ended = timeout(SECS(3_600), node.limiter.wait_for_counts()).await;
    (node.limiter.counts_status(), began.elapsed().as_secs())
}

/// Deletes a pod, whose address then answers nothing. Returns its last snapshot.
async fn delete(node: &Node) -> Vec<u8> {
    node.limiter.close().await;
    node.process.vanish();
    node.limiter.snapshot()
}

fn count_one_request(node: &Node) {
    assert!(node.limits[&Kind::Approximate].month.scope().allow("earlier"));
}

/// Returns a cluster whose months are spent, and the snapshot of a member that has left before that, long ago.
async fn spent_service_and_old_snapshot() -> (Service, Vec<u8>) {
    let mut service = Service::start(network(), 3).await;
    count_one_request(service.node(2));
    let snapshot = delete(&service.healthy.remove(2)).await;
    sleep(SECS(5)).await;
    assert_eq!(spend(service.node(0)).await, ALL_KEYS);
    sleep(COUNTS_TIMEOUT).await;
    (service, snapshot)
}

#[tokio::test(start_paused = true)]
async fn waiting_node_that_vanishes_prolongs_no_wait() {
    let network = network();
    let hosts = [(); 3].map(|()| network.process());
    hosts[0].vanish();
    let builder = || builder(&network).discover(Vec::from(hosts.each_ref().map(Process::addr)));
    let first = start(hosts[1].clone(), builder()).await;
    let second = start(hosts[2].clone(), builder()).await;
    sleep(SECS(10)).await;
    first.process.vanish();
    assert_eq!(wait(&second).await, (CountsStatus::Complete, 27));
}

#[tokio::test(start_paused = true)]
async fn node_with_an_old_snapshot_waits_for_a_network_policy_that_is_late() {
    for replaced_nodes in [0, 2] {
        let (mut service, snapshot) = spent_service_and_old_snapshot().await;
        for _ in 0..replaced_nodes {
            service.healthy.push(start(service.network.process(), service.builder()).await);
            service.healthy[2].limiter.wait_for_counts().await;
            service.healthy.remove(0).close().await;
        }
        sleep(SECS(10)).await;
        let process = service.network.process();
        service.network.partition(&[&process]);
        let node = start(process, service.builder().restore(snapshot)).await;
        assert_eq!(timeout(SECS(30), node.limiter.wait_for_counts()).await.ok(), None);
        service.network.heal();
        assert_eq!((node.limiter.wait_for_counts().await, spend(&node).await), (CountsStatus::Complete, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn old_snapshot_ends_no_wait_for_discovery() {
    let (service, snapshot) = spent_service_and_old_snapshot().await;
    let node = start(service.network.process(), builder(&service.network).discover(Silent).restore(snapshot)).await;
    assert_eq!(wait(&node).await, (CountsStatus::Restored, COUNTS_TIMEOUT.as_secs()));
}

#[tokio::test(start_paused = true)]
async fn host_that_is_off_delays_a_start_only_from_an_old_snapshot() {
    for (stop, seconds) in [(SECS(60), 2), (COUNTS_TIMEOUT, 37)] {
        let service = spent_service(2).await;
        let snapshot = delete(service.node(0)).await;
        delete(service.node(1)).await;
        sleep(stop).await;
        let node = start(service.network.process(), service.builder().restore(snapshot)).await;
        assert_eq!((wait(&node).await.1, spend(&node).await), (seconds, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn restart_during_the_join_does_not_renew_an_old_snapshot() {
    for life in [0, 5, 20].map(SECS) {
        let (service, snapshot) = spent_service_and_old_snapshot().await;
        let first = start(without_tcp(&service.network), service.builder().restore(snapshot)).await;
        sleep(life).await;
        let snapshot = delete(&first).await;
        let node = start(without_tcp(&service.network), service.builder().restore(snapshot)).await;
        assert_eq!(timeout(SECS(60), node.limiter.wait_for_counts()).await.ok(), None, "{life:?}");
        service.network.repair_tcp(&node.process);
        assert_eq!((node.limiter.wait_for_counts().await, spend(&node).await), (CountsStatus::Complete, 0));
    }
}

/// A name server that never answers.
struct Silent;

impl Discoverer for Silent {
    async fn discover(&self) -> Result<Vec<std::net::SocketAddr>, DiscoverError> {
        std::future::pending().await
    }
}

#[tokio::test(start_paused = true)]
async fn lone_node_that_saves_during_its_join_restarts_like_any_other() {
    let log = Log::default();
    let _capture = log.capture_thread();
    for life in [0, 1, 1_900].map(MILLIS) {
        let network = network();
        let host = network.process();
        let alone = || builder(&network).discover(vec![host.addr()]);
        let first = start(host.clone(), alone()).await;
        sleep(life).await;
        count_one_request(&first);
        let snapshot = first.limiter.snapshot();
        host.kill();
        let second = start(host.successor(), alone().restore(snapshot.clone())).await;
        assert_eq!(wait(&second).await, (CountsStatus::Complete, 2), "{life:?}");
        let without_discovery = start(network.process(), builder(&network).discover(Silent).restore(snapshot)).await;
        assert_eq!(wait(&without_discovery).await, (CountsStatus::Restored, 10), "{life:?}");
    }
    assert!(!log.text().contains("stopped waiting"), "{}", log.text());
}

#[tokio::test(start_paused = true)]
async fn snapshot_of_a_node_that_is_joining_others_ends_no_wait() {
    for life in [1, 1_000].map(MILLIS) {
        let service = spent_service(2).await;
        let start_behind_a_policy = async |builder| {
            let process = service.network.process();
            service.network.partition(&[&process]);
            start(process, builder).await
        };
        let first = start_behind_a_policy(service.builder()).await;
        sleep(life).await;
        count_one_request(&first);
        let snapshot = first.limiter.snapshot();
        first.process.kill();
        let second = start_behind_a_policy(service.builder().restore(snapshot)).await;
        assert_eq!(timeout(SECS(30), second.limiter.wait_for_counts()).await.ok(), None, "{life:?}");
    }
}

/// Starts a node with a wrong digest secret. After the `stall`, deletes the only node that has the counts.
async fn node_that_has_given_up(stall: Duration) -> Service {
    let mut service = spent_service(1).await;
    let wrong = start(service.network.process(), service.builder().digest_secret([2; 32])).await;
    sleep(stall).await;
    delete(&std::mem::replace(&mut service.healthy[0], wrong)).await;
    assert_eq!(wait(service.node(0)).await.0, CountsStatus::Waived);
    service
}

#[tokio::test(start_paused = true)]
async fn rollback_of_a_wrong_digest_secret_waits_at_most_for_the_timeout() {
    for (stall, has_served) in [(SECS(60), false), (SECS(60), true), (SECS(3_600), false)] {
        let service = node_that_has_given_up(stall).await;
        if has_served {
            count_one_request(service.node(0));
        }
        let node = start(service.network.process(), service.builder()).await;
        assert_eq!(wait(&node).await, (CountsStatus::Waived, COUNTS_TIMEOUT.as_secs()), "{stall:?}, {has_served}");
    }
}

#[tokio::test(start_paused = true)]
async fn other_digest_secret_stalls_beside_a_node_that_has_long_served_without_former_counts() {
    let service = node_that_has_given_up(SECS(60)).await;
    count_one_request(service.node(0));
    sleep(COUNTS_TIMEOUT).await;
    let node = start(service.network.process(), service.builder()).await;
    assert_eq!(wait(&node).await.0, CountsStatus::Awaited);
}
