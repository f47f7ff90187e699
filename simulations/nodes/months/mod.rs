//! The guide's recipes for months without volumes: snapshots in an object store, and the recovery from a database.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
};

use peerlimit::{Builder, Limiter, Quota, RateLimiter as _, Rules, Secrets, keys};
use peerlimit_testkit::{
    virtual_net::{DELIVERY_TIME, Network, network, start_date},
    wait_async::eventually,
};

include!("recover.rs");

const DAY: Duration = Duration::from_secs(86_400);

struct Pod {
    limiter: Limiter,
    month: Configured,
    /// The objects whose counts this pod has.
    objects: Vec<u64>,
}

/// An object store, and the start of a billing month that outlasts the test.
struct Service {
    network: Network,
    store: BTreeMap<u64, Vec<u8>>,
    uploads: u64,
    subscribed: SystemTime,
}

impl Service {
    fn new() -> Self {
        Self { network: network(), store: BTreeMap::new(), uploads: 0, subscribed: start_date() - DAY }
    }

    async fn start(&self, peers: &[Pod]) -> Pod {
        let builder = Limiter::builder(Quota::per_second(1))
            .secret(Secrets::new([[9; 32]]).unwrap())
            .digest_secret([7; 32])
            .discover(peers.iter().filter_map(|peer| peer.limiter.advertised_addr()).collect::<Vec<_>>());
        let (limiter, _) = self.network.start(self.store.values().cloned().fold(builder, Builder::restore)).await;
        let quota = Quota::per_fixed_months(100_000, 1);
        let scope = limiter.scope("month", quota.refuse_all());
        scope.set_rules(Rules::new().plan("pro", quota)).unwrap();
        let month = Configured::from(scope.exact().mostly_local());
        limiter.wait_for_counts().await;
        let month = month.plan("pro").unwrap().starting_at(self.subscribed).unwrap();
        Pod { limiter, month, objects: self.store.keys().copied().collect() }
    }

    async fn start_three(&self) -> Vec<Pod> {
        let mut pods = Vec::new();
        for _ in 0..3 {
            pods.push(self.start(&pods).await);
        }
        eventually("all pods have met", || pods.iter().all(|pod| pod.limiter.members().len() == 3)).await;
        // The pods learn that their peers are ready, and own keys.
        tokio::time::sleep(DELIVERY_TIME).await;
        pods
    }

    fn upload(&mut self, pod: &mut Pod) {
        self.uploads += 1;
        self.store.insert(self.uploads, pod.limiter.snapshot());
        for name in std::mem::replace(&mut pod.objects, vec![self.uploads]) {
            self.store.remove(&name);
        }
    }

    async fn stop(&mut self, mut pod: Pod) {
        pod.limiter.close().await;
        self.upload(&mut pod);
    }
}

impl Pod {
    /// Returns this pod's own copy of a count.
    fn used(&self, key: impl AsRef<[u8]>) -> u64 {
        self.month.scope().usage(key).used
    }

    /// Serves a request that costs 10. The pod uploads its snapshot while 500 are reserved.
    async fn serve(&mut self, key: &str, service: &mut Service) {
        let (decision, reservation) = self.month.reserve(key.as_bytes(), 500).await.unwrap();
        assert!(decision.allowed);
        service.upload(self);
        reservation.settle(10).await;
    }
}

async fn await_count(pods: &[Pod], key: &str, count: u64) {
    eventually(&format!("{key} has used {count}"), || pods.iter().all(|pod| pod.used(key) == count)).await;
}

#[tokio::test(start_paused = true)]
async fn object_store_keeps_counts_and_resets_through_a_rollout_and_a_full_stop() {
    let mut service = Service::new();
    let mut pods = service.start_three().await;
    for pod in &mut pods {
        pod.serve("bob", &mut service).await;
        pod.serve("ann", &mut service).await;
    }
    await_count(&pods, "bob", 30).await;
    pods[0].month.reset("bob").await.unwrap();
    await_count(&pods, "bob", 0).await;
    for _ in 0..3 {
        pods.push(service.start(&pods).await);
        pods[3].serve("ann", &mut service).await;
        service.stop(pods.remove(0)).await;
    }
    await_count(&pods, "ann", 60).await;
    for mut pod in pods {
        pod.serve("ann", &mut service).await;
        service.stop(pod).await;
    }
    assert_eq!(service.store.len(), 4);
    let pods = service.start_three().await;
    assert_eq!(pods.iter().map(|pod| [pod.used("ann"), pod.used("bob")]).collect::<Vec<_>>(), [[90, 0]; 3]);
}

#[tokio::test(start_paused = true)]
async fn one_upload_replaces_all_restored_objects() {
    let mut service = Service::new();
    // Each pod has admissions that the other pod lacks.
    for mut pod in [service.start(&[]).await, service.start(&[]).await] {
        pod.serve("ann", &mut service).await;
        service.stop(pod).await;
    }
    let mut crashing = service.start(&[]).await;
    service.upload(&mut crashing);
    drop(crashing);
    assert_eq!((service.store.len(), service.start(&[]).await.used("ann")), (1, 20));
}

#[tokio::test(start_paused = true)]
#[ignore = "starts more pods than a cluster remembers"]
async fn weekly_object_store_keeps_the_count_through_300_pods() {
    let mut service = Service::new();
    for generation in 0..300 {
        let mut pod = service.start(&[]).await;
        assert_eq!(pod.used("ann"), generation * 10);
        pod.serve("ann", &mut service).await;
        service.stop(pod).await;
    }
}

#[test]
fn guide_has_the_tested_recovery() {
    assert!(include_str!("../../../src/guide/troubleshooting.md").contains(include_str!("recover.rs")));
}

#[tokio::test(start_paused = true)]
async fn recovery_under_traffic_overcharges_no_customer_and_misses_only_that_traffic() {
    const CUSTOMERS: usize = 200;
    let pods = Service::new().start_three().await;
    let key = |id: usize| keys::number(id as u64);
    // The counts of these bills are lost.
    let bills = RefCell::new([400; CUSTOMERS]);
    let serve = async |id: usize, pod: &Pod| {
        assert!(pod.month.decide(&key(id), 1).await.unwrap().allowed);
        bills.borrow_mut()[id] += 1;
    };
    for pod in &pods {
        for id in 0..CUSTOMERS {
            serve(id, pod).await;
        }
    }
    let read = *bills.borrow();
    let is_done = Cell::new(false);
    let recovery = async {
        let rows = (0..CUSTOMERS).map(|id| ((pods[0].month.clone(), key(id)), read[id]));
        recover(rows.collect(), start_date()).await.unwrap();
        is_done.set(true);
    };
    // Half of the customers stay busy. The others must get their exact counts.
    let traffic = async {
        for request in (0..100_000).take_while(|_| !is_done.get()) {
            serve(request % (CUSTOMERS / 2), &pods[request % 3]).await;
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::join!(recovery, traffic);
    let counts = |pod: &Pod| (0..CUSTOMERS).map(|id| pod.used(key(id))).collect::<Vec<_>>();
    eventually("the pods agree", || pods.iter().all(|pod| counts(pod) == counts(&pods[0]))).await;
    for ((count, read), billed) in counts(&pods[0]).into_iter().zip(read).zip(bills.into_inner()) {
        assert!((read..=billed).contains(&count), "{count} is outside {read}..={billed}");
    }
}

#[tokio::test(start_paused = true)]
async fn recovery_skips_a_row_of_the_last_month() {
    let pod = Service::new().start(&[]).await;
    recover(vec![((pod.month.clone(), b"ann".into()), 400)], start_date() - 2 * DAY).await.unwrap();
    assert_eq!(pod.used("ann"), 0);
}
