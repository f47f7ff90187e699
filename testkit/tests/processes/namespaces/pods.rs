//! Simulated pods, and a load generator for them. Each pod runs the program `node` in its own network namespace. Pods
//! find each other through DNS.

use std::{
    net::{IpAddr, SocketAddr},
    process::Stdio,
    time::Duration,
};

use peerlimit_testkit::dns_server::DnsServer;
use tokio::runtime::{self, Runtime};

use super::{
    host::{Host, required},
    switch::{Families, Switch},
};

use crate::node_process::{Load, Node};

/// The name of the headless service.
const NAME: &str = "hello-peers.default.svc.cluster.local";
const PORT: u16 = 7946;
const KEY: &str = "hot";
/// The rate of the quota, in permits per second.
const RATE: f64 = 100.0;
/// Default interval between a node's DNS lookups. It is longer than any test, so nodes must find each other with their
/// first lookup.
const DISCOVER_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);
/// Length of a round of load, in seconds.
pub(crate) const ROUND: f64 = 0.3;

/// Which pods are published under the DNS name. Kubernetes calls this setting `publishNotReadyAddresses`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Publish {
    /// Pods that are ready and not terminating.
    Ready,
    /// All pods that have an address.
    NotReadyToo,
}

/// The quota of the nodes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Quota {
    /// Permits per unit of time, such as `100/s`.
    pub(crate) rate: &'static str,
    pub(crate) burst: u32,
}

/// A pod. Fields are dropped in order: the process must end before its host.
pub(crate) struct Pod {
    pub(crate) node: Node,
    /// The node's name, unique within a test.
    pub(crate) name: String,
    pub(crate) addr: String,
    _host: Host,
}

/// The pods' network and DNS server. Field order matters: the DNS server must be dropped before the switch.
pub(crate) struct Pods {
    dns: DnsServer,
    /// The addresses published under the DNS name.
    published: Vec<String>,
    publish: Publish,
    families: Families,
    quota: Quota,
    /// Time between two DNS lookups of a node.
    discover: Duration,
    switch: Switch,
    /// Number of pods started so far. It is used to name the next pod.
    started: u32,
    _runtime: Runtime,
}

impl Pods {
    /// Creates the network, without pods.
    pub(crate) fn start(publish: Publish, families: Families) -> Self {
        let switch = required(Switch::start());
        let runtime = runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let dns = switch.dns(&runtime, families);
        Self {
            dns,
            published: Vec::new(),
            publish,
            families,
            quota: Quota { rate: "100/s", burst: 50 },
            discover: DISCOVER_INTERVAL,
            switch,
            started: 0,
            _runtime: runtime,
        }
    }

    pub(crate) fn quota(self, quota: Quota) -> Self {
        Self { quota, ..self }
    }

    /// Sets the time between two DNS lookups of a node.
    pub(crate) fn discover_every(self, discover: Duration) -> Self {
        Self { discover, ..self }
    }

    /// Starts a pod, and waits until it is listening. `number` is the last byte of its IP address.
    pub(crate) fn pod(&mut self, number: u8) -> Pod {
        self.pod_with(number, |ip| vec!["--bind".into(), SocketAddr::new(ip, PORT).to_string()])
    }

    /// Like [`Pods::pod`], but with custom arguments instead of `--bind`. The callback receives the pod's IP address.
    pub(crate) fn pod_with(&mut self, number: u8, args: impl FnOnce(IpAddr) -> Vec<String>) -> Pod {
        let host = self.switch.plug(number, self.families).unwrap();
        self.switch.route(&host, self.families).unwrap();
        let addrs = self.families.addrs(number).into_iter().map(|(ip, _)| ip.to_string());
        if self.publish == Publish::NotReadyToo {
            // With `NotReadyToo`, the address of a pod is published before its node listens.
            self.published.extend(addrs);
            self.publish_addresses();
        }
        self.started += 1;
        let name = format!("pod-{}", self.started);
        let mut command = host.node();
        let (burst, dns, discover) =
            (self.quota.burst.to_string(), format!("{NAME}.:{PORT}"), format!("{}ms", self.discover.as_millis()));
        command.args(["--rate", self.quota.rate, "--burst", &burst, "--name", &name]);
        command.args(["--dns", &dns, "--discover-interval", &discover]);
        command.args(args(host.addr().parse().unwrap()));
        let node = Node::spawn(command.env("RUST_LOG", "peerlimit=info").env("NO_COLOR", "1").stderr(Stdio::piped()));
        Pod { node, name, addr: host.addr().to_owned(), _host: host }
    }

    /// Publishes the address of a ready pod in DNS.
    pub(crate) fn mark_ready(&mut self, pod: &Pod) {
        if self.publish == Publish::Ready {
            self.published.push(pod.addr.clone());
            self.publish_addresses();
        }
    }

    /// Marks a pod as terminating. With [`Publish::Ready`], this removes its address from DNS.
    pub(crate) fn mark_leaving(&mut self, pod: &Pod) {
        if self.publish == Publish::Ready {
            self.unpublish(pod);
        }
    }

    /// Shuts down a pod gracefully, as SIGTERM would, and removes its host.
    pub(crate) fn end(&mut self, mut pod: Pod) {
        pod.node.send_command("quit");
        assert!(pod.node.wait().success(), "{} exited with an error", pod.name);
        self.unpublish(&pod);
    }

    /// Returns the number of DNS queries so far.
    pub(crate) fn dns_queries(&self) -> usize {
        self.dns.asked().len()
    }

    fn unpublish(&mut self, pod: &Pod) {
        self.published.retain(|addr| *addr != pod.addr);
        self.publish_addresses();
    }

    fn publish_addresses(&self) {
        self.dns.addresses(NAME, &self.published.iter().map(String::as_str).collect::<Vec<_>>());
    }
}

/// Returns whether the given pods all see each other, and no other members.
pub(crate) fn see_each_other(pods: &mut [Pod]) -> bool {
    let mut names: Vec<_> = pods.iter().map(|pod| pod.name.clone()).collect();
    names.sort_unstable();
    pods.iter_mut().all(|pod| pod.node.names() == names)
}

/// The pods behind a load balancer, and the results of their requests.
pub(crate) struct Service {
    pub(crate) pods: Vec<Pod>,
    /// Requests per second to all pods together. The quota is 100 per second.
    rate: u32,
    burst: f64,
    /// Number of rounds of load so far.
    rounds: usize,
    pub(crate) load: Load,
}

impl Service {
    pub(crate) fn new(pods: Vec<Pod>, rate: u32, burst: u32) -> Self {
        Self { pods, rate, burst: f64::from(burst), rounds: 0, load: Load::default() }
    }

    /// Sends one round of load, spread evenly over the pods. The callback runs while the load is being sent.
    pub(crate) fn round<T>(&mut self, meanwhile: impl FnOnce() -> T) -> T {
        let (all, count) = ((f64::from(self.rate) * ROUND).round() as usize, self.pods.len());
        // If the requests do not divide evenly, the pods take turns at getting the remainder.
        let share = |index: usize| all / count + usize::from((index + self.rounds) % count < all % count);
        for (index, pod) in self.pods.iter_mut().enumerate() {
            pod.node.offer(KEY, share(index) as f64 / ROUND, ROUND);
        }
        self.rounds += 1;
        let done = meanwhile();
        for pod in &self.pods {
            self.load.add(pod.node.offered());
        }
        done
    }

    /// Sends `count` rounds of load.
    pub(crate) fn rounds(&mut self, count: usize) {
        (0..count).for_each(|_| self.round(|| ()));
    }

    /// Checks that the pods together admitted about as many requests as one central bucket would. If the load is below
    /// the quota, they must admit every request that the central bucket would.
    pub(crate) fn assert_like_one_bucket(&self, when: &str) {
        if f64::from(self.rate) < RATE {
            self.load.assert_no_wrong_refusals(when, RATE, self.burst);
        }
        self.load.assert_like_one_bucket(when, RATE, self.burst, 0.02);
    }
}
