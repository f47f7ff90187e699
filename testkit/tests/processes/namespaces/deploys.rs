//! Tests of rolling deploys as in Kubernetes: five pods are replaced one by one while clients send requests.

use std::time::Duration;

use peerlimit_testkit::wait::eventually;

use super::{
    pods::{Pod, Pods, Publish, Quota, Service, see_each_other},
    switch::Families,
};

const PODS: u8 = 5;
/// Requests per second that all pods together receive: 80 % of the quota.
const BELOW: u32 = 80;
/// Requests per second that all pods together receive: four times the quota.
const ABOVE: u32 = 400;

/// Picks the burst for a test. Tests below the quota get a small burst, so that any double counting of permits shows up
/// as refused requests.
fn burst(rate: u32) -> u32 {
    if rate == BELOW { 20 } else { 50 }
}

/// Creates the network, without pods. `rate` is the planned load, and only selects the burst of the quota.
fn network(publish: Publish, rate: u32) -> Pods {
    Pods::start(publish, Families::V4).quota(Quota { rate: "100/s", burst: burst(rate) })
}

/// Starts five pods, and waits until they form one cluster.
fn deployed(pods: &mut Pods) -> Vec<Pod> {
    let mut all = Vec::new();
    for number in 1..=PODS {
        let mut pod = pods.pod(number);
        assert_eq!(pod.node.ask("ready"), "ready");
        pods.mark_ready(&pod);
        all.push(pod);
    }
    eventually("the first pods see each other", || see_each_other(&mut all));
    all
}

/// Replaces all pods, one by one, under load. Each new pod has a new address and starts before the old one ends.
fn roll_out(publish: Publish, rate: u32) {
    let mut pods = network(publish, rate);
    let mut service = Service::new(deployed(&mut pods), rate, burst(rate));
    service.rounds(2);
    for number in PODS + 1..=2 * PODS {
        let mut new = service.round(|| {
            let mut new = pods.pod(number);
            // Send no requests until the pod is ready, as with a Kubernetes readiness probe.
            assert_eq!(new.node.ask("ready"), "ready");
            pods.mark_ready(&new);
            new
        });
        let members = new.node.names().len();
        assert_eq!(members, usize::from(PODS) + 1, "a pod was ready before it knew of the others");
        service.pods.push(new);
        // Let the old and the new pod overlap. The old pod keeps serving briefly after it is marked as terminating.
        service.rounds(1);
        pods.mark_leaving(&service.pods[0]);
        service.rounds(1);
        let old = service.pods.remove(0);
        service.round(|| pods.end(old));
    }
    service.rounds(2);
    service.assert_like_one_bucket(&format!("{publish:?}, {rate}/s"));
    assert!(see_each_other(&mut service.pods), "a pod still sees a stopped member, or does not see a running one");
    // Each pod makes two DNS queries (A and AAAA). The first pod may stop after one, if the name does not exist yet.
    assert!(pods.dns_queries() >= 2 * 2 * usize::from(PODS) - 1, "fewer DNS queries than expected");
}

#[test]
fn deploy_refuses_nothing_below_quota_if_dns_lists_only_ready_pods() {
    roll_out(Publish::Ready, BELOW);
}

#[test]
fn rolling_deploy_keeps_the_quota_if_dns_lists_only_ready_pods() {
    roll_out(Publish::Ready, ABOVE);
}

#[test]
fn rolling_deploy_keeps_the_quota_if_dns_lists_all_pods() {
    roll_out(Publish::NotReadyToo, ABOVE);
}

/// Replaces all pods, one by one, under load. Each old pod ends first. Then a new pod starts at the same address.
#[test]
fn rolling_deploy_keeps_the_quota_if_pods_reuse_addresses() {
    let mut pods = network(Publish::Ready, ABOVE);
    let mut service = Service::new(deployed(&mut pods), ABOVE, burst(ABOVE));
    service.rounds(2);
    for number in 1..=PODS {
        pods.mark_leaving(&service.pods[0]);
        service.rounds(1);
        let old = service.pods.remove(0);
        let mut new = service.round(|| {
            pods.end(old);
            let mut new = pods.pod(number);
            assert_eq!(new.node.ask("ready"), "ready");
            pods.mark_ready(&new);
            new
        });
        assert_eq!(new.node.names().len(), usize::from(PODS), "a pod was ready before it knew of the others");
        service.pods.push(new);
        service.rounds(1);
    }
    service.rounds(2);
    service.assert_like_one_bucket("reused addresses");
    assert!(see_each_other(&mut service.pods), "a new pod is mistaken for the old one at its address");
}

/// Starts five pods in quick succession, and only then waits until all are ready.
fn start_together(pods: &mut Pods) -> Vec<Pod> {
    let mut all: Vec<_> = (1..=PODS).map(|number| pods.pod(number)).collect();
    all.iter_mut().for_each(|pod| assert_eq!(pod.node.ask("ready"), "ready"));
    all
}

#[test]
fn pods_started_together_find_each_other_if_dns_lists_all_pods() {
    let mut pods = Pods::start(Publish::NotReadyToo, Families::V4);
    let mut all = start_together(&mut pods);
    eventually("they see each other", || see_each_other(&mut all));
}

#[test]
fn new_pods_find_each_other_even_if_dns_lists_only_ready_pods() {
    let pods = Pods::start(Publish::Ready, Families::V4);
    let mut pods = pods.discover_every(Duration::from_secs(3));
    let mut all = start_together(&mut pods);
    // DNS lists only ready pods, so it is empty at first. If the pods waited for each other, none would become ready.
    assert!(all.iter_mut().all(|pod| pod.node.names().len() == 1));
    all.iter().for_each(|pod| pods.mark_ready(pod));
    eventually("they see each other", || see_each_other(&mut all));
    // Each lookup takes up to two queries (A and AAAA). A pod should find all its peers with its second lookup.
    let rounds = pods.dns_queries().div_ceil(2 * usize::from(PODS));
    assert!(rounds <= 3, "the pods needed {rounds} rounds of DNS queries to find each other, expected at most 3");
}
