//! The builder, which turns settings into a running node.

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use crate::{
    bucket::Quota,
    crdt::RunId,
    discovery::{Discoverer, DynDiscoverer},
    gossip::{
        EngineConfig, Pace, PartitionPolicy, Preset, Sealing, Secrets,
        wire::{ClusterId, MAX_NAME_LEN, NameError, NodeName},
    },
    node::{Clock, Node, Sockets, has_complete_runtime, random_u64},
    setting::InvalidSetting,
};

use super::{Limiter, StartError, new_table};

/// Default of [`Builder::max_memory`]: 64 MiB.
pub(super) const DEFAULT_MEMORY: usize = 64 << 20;
/// Default port for UDP and TCP.
const DEFAULT_PORT: u16 = 7946;

/// The settings of a limiter. [`start`](Self::start) starts the limiter.
///
/// Every setting has a default. For an invalid setting, [`start`](Self::start) returns an error with the name of the
/// setting, the value and the bounds.
#[must_use = "a builder does nothing until it is started"]
pub struct Builder {
    quota: Quota,
    node: Option<String>,
    cluster: String,
    secrets: Option<Secrets>,
    bind: SocketAddr,
    advertise: Option<SocketAddr>,
    discoverers: Vec<Box<dyn DynDiscoverer>>,
    discover_interval: Duration,
    pace: Pace,
    on_partition: PartitionPolicy,
    key_ttl: Duration,
    max_memory: usize,
}

impl Builder {
    pub(super) fn new(quota: Quota) -> Self {
        Self {
            quota,
            node: None,
            cluster: String::new(),
            secrets: None,
            bind: SocketAddr::from((Ipv4Addr::UNSPECIFIED, DEFAULT_PORT)),
            advertise: None,
            discoverers: Vec::new(),
            discover_interval: Duration::from_secs(10),
            pace: Preset::default().pace(),
            key_ttl: EngineConfig::DEFAULT_KEY_TTL,
            on_partition: PartitionPolicy::default(),
            max_memory: DEFAULT_MEMORY,
        }
    }

    /// Sets the node's name, which appears in logs and in [`Limiter::members`]. At most 64 bytes. Names need not be
    /// unique. Default: the host name, cut to 64 bytes.
    pub fn node(mut self, name: impl Into<String>) -> Self {
        self.node = Some(name.into());
        self
    }

    /// Sets the cluster's name. Nodes of clusters with different names ignore each other, even if an address moves from
    /// one cluster to the other. Default: empty.
    pub fn cluster(mut self, name: impl Into<String>) -> Self {
        self.cluster = name.into();
        self
    }

    /// Protects the cluster with a secret that all members share. All traffic between members is then encrypted and
    /// authenticated, and clients cannot construct keys that share a bucket. Default: no secret; [`start`](Self::start)
    /// then logs a warning.
    ///
    /// See [`Secrets`] for the formats of a secret. The [guide](crate::guide::encryption) explains when to set one, and
    /// how to replace or introduce one in a running cluster.
    pub fn secret(mut self, secrets: Secrets) -> Self {
        self.secrets = Some(secrets);
        self
    }

    /// Sets the address to bind. UDP and TCP share the port; port 0 picks a free one. `[::]` also accepts IPv4 if the
    /// system allows it. Default: `0.0.0.0:7946`.
    pub fn bind(mut self, addr: SocketAddr) -> Self {
        self.bind = addr;
        self
    }

    /// Sets the address at which peers reach this node, by UDP and TCP. Port 0 stands for the bound port. Default: the
    /// bound address. If the bound address is unspecified, such as `0.0.0.0`, the default is the address that the
    /// system uses for outgoing traffic. With `[::]`, IPv6 is preferred to IPv4.
    ///
    /// Set this address if the default is wrong, for example on a host with several networks or behind NAT. Behind NAT,
    /// use the external address and a fixed external port, which must forward both UDP and TCP to this node. The node
    /// must also be able to reach its peers. The source address of the node's datagrams does not matter.
    ///
    /// Nodes with only IPv4 addresses and nodes with only IPv6 addresses cannot reach each other. In a cluster with
    /// both, bind `[::]` on all nodes, or advertise addresses of one family on all nodes.
    ///
    /// [`start`](Self::start) rejects an unspecified or multicast address. It also fails if no address is set, the
    /// bound address is unspecified, and the system has no route to the outside ([`StartError::AdvertiseUnknown`]).
    pub fn advertise(mut self, addr: SocketAddr) -> Self {
        self.advertise = Some(addr);
        self
    }

    /// Adds a discoverer, which finds the addresses of peers. The node contacts the addresses found by all its
    /// discoverers. Default: no discoverer; the node then waits until a peer contacts it.
    pub fn discover(mut self, discoverer: impl Discoverer) -> Self {
        self.discoverers.push(Box::new(discoverer));
        self
    }

    /// Sets how often the node runs discovery. Discovery continues for as long as the node runs. A shorter interval
    /// finds new peers and heals long partitions sooner, but sends more queries to name servers. From 100 ms to one
    /// day. Default: 10 s.
    pub fn discover_interval(mut self, interval: Duration) -> Self {
        self.discover_interval = interval;
        self
    }

    /// Sets all settings that depend on the network: the sync interval, the push gap, the datagram budget, the
    /// anti-entropy interval, the probe interval and the suspicion timeout. This method overwrites all of these
    /// settings, so call it before the methods that set them individually. Default: [`Preset::Lan`].
    ///
    /// | | [`Preset::Lan`] | [`Preset::Wan`] |
    /// |---|---|---|
    /// | [`sync_interval`](Self::sync_interval) | 200 ms | 500 ms |
    /// | [`push_gap`](Self::push_gap) | 5 ms | 20 ms |
    /// | [`datagram_budget`](Self::datagram_budget) | 2,000 | 1,000 |
    /// | [`anti_entropy_interval`](Self::anti_entropy_interval) | 1 s | 2 s |
    /// | [`probe_interval`](Self::probe_interval) | 1 s | 3 s |
    /// | [`suspicion_timeout`](Self::suspicion_timeout) | 3 s | 12 s |
    pub fn preset(mut self, preset: Preset) -> Self {
        self.pace = preset.pace();
        self
    }

    /// Sets how often the node publishes all admissions that its peers do not know yet. Updates for nearly spent keys
    /// are sent sooner; see [`push_gap`](Self::push_gap). A shorter interval sends more datagrams while there is
    /// traffic. With a longer interval, peers receive updates for rarely used keys later. From 10 ms to 1 s. Default:
    /// 200 ms.
    pub fn sync_interval(mut self, interval: Duration) -> Self {
        self.pace.sync_interval = interval;
        self
    }

    /// Sets the shortest time between two eager pushes, which publish updates for nearly spent keys. A shorter gap
    /// keeps the cluster closer to the quota during a burst of traffic. Each push costs up to one datagram per member.
    /// From 1 to 250 ms. Default: 5 ms.
    pub fn push_gap(mut self, gap: Duration) -> Self {
        self.pace.push_gap = gap;
        self
    }

    /// Sets the maximum number of datagrams with updates that this node sends per second. The budget covers all members
    /// together. A lower budget saves bandwidth if there are many members or keys; a higher one keeps large clusters
    /// closer to the quota. If the budget is too low, [`Stats::published`](super::Stats::published) lags behind the
    /// admissions. From 10 to 1,000,000. Default: 2,000.
    pub fn datagram_budget(mut self, per_second: u32) -> Self {
        self.pace.datagram_budget = per_second;
        self
    }

    /// Sets how often this node runs anti-entropy with one random member. A shorter interval repairs lost datagrams
    /// sooner. From 100 ms to one minute. Default: 1 s.
    pub fn anti_entropy_interval(mut self, interval: Duration) -> Self {
        self.pace.anti_entropy_interval = interval;
        self
    }

    /// Sets how often this node probes one member. A member must answer a direct probe within 30 % of this interval.
    /// With a shorter interval, failures are detected sooner, but a slow member is more likely to be mistaken for a
    /// failed one. From 100 ms to one minute. Default: 1 s.
    pub fn probe_interval(mut self, interval: Duration) -> Self {
        self.pace.probe_interval = interval;
        self
    }

    /// Sets how long a member stays suspected before it is declared down. A member is suspected if it does not answer a
    /// probe. While it is suspected, it can still prove that it is alive. From 100 ms to ten minutes. Default: 3 s.
    pub fn suspicion_timeout(mut self, timeout: Duration) -> Self {
        self.pace.suspicion_timeout = timeout;
        self
    }

    /// Sets how much this node may admit while other members are unreachable. Members that left the cluster on purpose
    /// do not count as unreachable. Use the same policy on all members. Default: [`PartitionPolicy::Available`].
    pub fn on_partition(mut self, policy: PartitionPolicy) -> Self {
        self.on_partition = policy;
        self
    }

    /// Sets how long a key must be idle before it is evicted. A key is idle while its bucket is full and no member
    /// publishes admissions for it. The interval between two searches for idle keys is a tenth of this time, but at
    /// most one day. Use the same value on all members. From 1 s to 365 days. Default: 600 s.
    pub fn key_ttl(mut self, ttl: Duration) -> Self {
        self.key_ttl = ttl;
        self
    }

    /// Sets how much memory the limiter may use in total, in bytes. From 1 MiB to 64 GiB. Default: 64 MiB.
    ///
    /// The default has room for the buckets of 200,000 keys in all scopes together. Idle keys are evicted, so they do
    /// not count. For each key, the node also stores how many permits each member has admitted. There is room for
    /// 360,000 of these counts, for example for ten members that all use the same 36,000 keys. If members use more
    /// keys, the node still sends updates for the additional keys, but does not repeat an update whose datagram is
    /// lost. If `max_memory` is too low, [`Stats::evictions`](super::Stats::evictions) counts keys as `recycled` and
    /// `untracked`.
    ///
    /// If there is no room, the bucket of a new key replaces a bucket that is full again. If the node finds no such
    /// bucket, the new bucket replaces the fullest of a few others. A spent bucket, which would refuse the next
    /// request, is never replaced.
    ///
    /// If all buckets are spent, new keys share a few spare buckets. No key gets more than its quota this way, but if
    /// many keys share these buckets at the same time, some get less. [`Stats::evictions`](super::Stats::evictions)
    /// counts such decisions as `untracked`.
    ///
    /// Memory is allocated only when it is needed. The spare buckets take about 1 % more memory for each scope that
    /// needs them.
    pub fn max_memory(mut self, bytes: usize) -> Self {
        self.max_memory = bytes;
        self
    }

    /// Binds the port and starts the node. Returns without waiting for peers. To wait until the node has received the
    /// cluster's state, call [`Limiter::ready`].
    ///
    /// # Errors
    ///
    /// Returns a [`StartError`] that names the invalid setting or the failed step. After an error, no task is left
    /// running.
    pub async fn start(self) -> Result<Limiter, StartError> {
        if !has_complete_runtime() {
            return Err(StartError::NoRuntime);
        }
        self.validate()?;
        let name = self.name()?;
        let sockets = Sockets::bind(self.bind).map_err(|source| StartError::Bind { addr: self.bind, source })?;
        let advertise = advertised(self.advertise, &sockets)?;
        let run = RunId::from_raw(random_u64().map_err(StartError::Randomness)?);
        let limits = EngineConfig::limits_in(self.max_memory);
        let config = EngineConfig {
            cluster: ClusterId::new(&self.cluster),
            secrets: self.secrets,
            seed: random_u64().map_err(StartError::Randomness)?,
            pace: self.pace,
            on_partition: self.on_partition,
            key_ttl: self.key_ttl,
            limits,
            ..EngineConfig::new(name.clone(), advertise, run)
        };
        let (table, default) = new_table(limits.max_keys, true, self.quota);
        let clock = Clock::system();
        match config.secrets.as_ref().map(Secrets::sealing) {
            Some(Sealing::Required) => {}
            Some(stage) => tracing::warn!(?stage, "accepting unencrypted frames until Sealing::Required is set"),
            None => tracing::warn!(
                "no secret is set: any process that reaches the port can join, and clients can construct keys that share the \
                 bucket of another key; see Builder::secret"
            ),
        }
        tracing::info!(node = name.as_str(), bind = %sockets.local_addr(), %advertise, %run, "starting peerlimit");
        let node =
            Node::start(sockets, config, Arc::clone(&table), clock.clone(), self.discoverers, self.discover_interval);
        let limiter = Limiter::assemble(table, default, clock, Some(node));
        #[cfg(feature = "metrics")]
        limiter.record_metrics_regularly();
        Ok(limiter)
    }

    /// Checks all settings that can be checked without a network.
    ///
    /// # Errors
    ///
    /// Returns the [`StartError`] with which [`start`](Self::start) would fail.
    pub fn validate(&self) -> Result<(), StartError> {
        const MS: fn(u64) -> Duration = Duration::from_millis;
        const SECS: fn(u64) -> Duration = Duration::from_secs;
        const DAY: u64 = 24 * 60 * 60;
        let pace = &self.pace;
        for (field, value, range) in [
            ("discover_interval", self.discover_interval, MS(100)..=SECS(DAY)),
            // Permits may stay unpublished for longer than one sync interval. After 3 s, their recorded age would be
            // wrong (see `table::Unpublished::age`). So the interval must be much shorter than 3 s.
            ("sync_interval", pace.sync_interval, MS(10)..=SECS(1)),
            ("push_gap", pace.push_gap, MS(1)..=MS(250)),
            ("anti_entropy_interval", pace.anti_entropy_interval, MS(100)..=SECS(60)),
            ("probe_interval", pace.probe_interval, MS(100)..=SECS(60)),
            ("suspicion_timeout", pace.suspicion_timeout, MS(100)..=SECS(600)),
            ("key_ttl", self.key_ttl, SECS(1)..=SECS(365 * DAY)),
        ] {
            InvalidSetting::check_range(field, value, range)?;
        }
        // The upper bound of `max_memory`: 64 GiB, or the whole address space of a 32-bit system.
        let memory_bound = usize::try_from(64_u64 << 30).unwrap_or(usize::MAX);
        InvalidSetting::check_range("max_memory", self.max_memory, 1 << 20..=memory_bound)?;
        InvalidSetting::check_range("datagram_budget", pace.datagram_budget as usize, 10..=1_000_000)?;
        self.name()?;
        self.discoverers.iter().try_for_each(|discoverer| Ok(discoverer.validate_dyn()?))
    }

    fn name(&self) -> Result<NodeName, StartError> {
        let name = match &self.node {
            Some(name) => name.clone(),
            None => host_name(),
        };
        NodeName::try_from(name).map_err(|NameError(len)| {
            let length = |bytes| format!("{bytes} bytes long");
            InvalidSetting::new("node", length(len), format!("at most {}", length(MAX_NAME_LEN))).into()
        })
    }
}

impl std::fmt::Debug for Builder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Builder").field("quota", &self.quota).field("bind", &self.bind).finish_non_exhaustive()
    }
}

/// Returns the default of a node's name: the host's name, cut to the maximum length. Empty if the host has no name.
fn host_name() -> String {
    let mut name = hostname::get().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
    while name.len() > MAX_NAME_LEN {
        name.pop();
    }
    name
}

/// Returns the address to advertise: `wanted` if it is set, otherwise [`Sockets::default_advertise`].
fn advertised(wanted: Option<SocketAddr>, sockets: &Sockets) -> Result<SocketAddr, StartError> {
    let Some(mut addr) = wanted else {
        return sockets.default_advertise().ok_or(StartError::AdvertiseUnknown { bind: sockets.local_addr() });
    };
    if addr.port() == 0 {
        addr.set_port(sockets.local_addr().port());
    }
    if addr.ip().is_unspecified() || addr.ip().is_multicast() {
        return Err(StartError::Advertise { addr });
    }
    Ok(addr)
}
