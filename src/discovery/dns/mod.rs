//! Discovery by DNS: A and AAAA records, or SRV records.
//!
//! Rejected: ask for SRV records to get past a DNS cache. That works only once, because the cache then holds these
//! records too.

mod system_conf;

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use hickory_resolver::{
    TokioResolver,
    config::{NameServerConfig, ResolveHosts, ResolverConfig, ResolverOpts},
    lookup::Lookup,
    net::{NetError, runtime::TokioRuntimeProvider},
    proto::rr::{Name, RData, RecordType},
};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use self::system_conf::SystemConf;
use super::{DiscoverError, Discoverer, NameLog, list, static_list::check_host};

/// The delay before retrying when all name servers have failed, for example because they are restarting.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Maximum number of SRV targets to look up in one round. A limit is necessary, because each lookup uses a socket.
const MAX_TARGETS: usize = 128;

/// The addresses that a round has found, and the error of an SRV target that they may lack.
type Resolved = (Vec<SocketAddr>, Option<NetError>);

/// Discovers peers by resolving a DNS name. Each resulting address is treated as a peer.
///
/// Requires the feature `dns`, which is enabled by default.
///
/// Each discovery round queries the name's A and AAAA records. If only one query succeeds, its addresses are used. The
/// discoverer caches nothing, but name servers may cache records until their TTL expires.
///
/// If the name does not exist or has no addresses, discovery logs one warning and returns an empty list. This is normal
/// while a cluster starts. If all name servers fail or time out, discovery returns an error instead, because it is
/// unknown whether peers exist.
///
/// # In Kubernetes
///
/// Use the name of a *headless* service with `publishNotReadyAddresses: true`, so that pods find each other before they
/// are ready. Write the fully qualified name with a trailing dot, to skip the DNS search list:
///
/// ```
/// use peerlimit::{Discoverer, DnsDiscoverer};
///
/// let peers = DnsDiscoverer::new("peerlimit.default.svc.cluster.local.", 7946);
/// assert!(peers.validate().is_ok());
/// ```
///
/// # Name servers
///
/// By default, the name servers, the search list and `ndots` come from `/etc/resolv.conf` or the platform's equivalent.
/// The file is reread in every round. Invalid lines are logged once, and ignored.
/// [`name_servers`](Self::name_servers) overrides the file.
/// The hosts file is not used; if you need it, use [`StaticDiscoverer`](crate::StaticDiscoverer).
///
/// Name servers are queried in the order of the list. If one fails or does not answer, the next one is queried.
#[derive(Debug)]
pub struct DnsDiscoverer {
    name: String,
    /// The port that all peers listen on, or `None` to take each peer's port from its SRV record.
    port: Option<u16>,
    name_servers: Option<Vec<SocketAddr>>,
    timeout: Duration,
    system: SystemConf,
    log: NameLog,
}

impl DnsDiscoverer {
    /// Creates a discoverer that resolves the given DNS name. All peers must listen on the given port.
    ///
    /// Unless the name ends with a dot, the system's DNS search list applies.
    ///
    /// The arguments are checked when the node starts: [`validate`](Discoverer::validate) rejects port 0 and anything
    /// that is not a host name, such as an IP address.
    pub fn new(name: impl Into<String>, port: u16) -> Self {
        Self::with_port(name.into(), Some(port))
    }

    /// Returns a discoverer that queries SRV records, which contain the port of each peer.
    ///
    /// Pass the service name, such as `_gossip._udp.peers.example.com`. Every SRV target is treated as a peer,
    /// regardless of its priority and weight.
    ///
    /// If the SRV response does not include a target's address, the target is resolved separately (at most 128 targets
    /// per round). Targets without an address are skipped.
    pub fn srv(name: impl Into<String>) -> Self {
        Self::with_port(name.into(), None)
    }

    fn with_port(name: String, port: Option<u16>) -> Self {
        let (system, log) = Default::default();
        Self { name, port, name_servers: None, timeout: Duration::from_secs(5), system, log }
    }

    /// Sets the name servers to query, instead of using the system's configuration.
    ///
    /// One to eight addresses, in order of preference. They are queried over UDP and, for long answers, over TCP.
    /// Default: the name servers of the system.
    ///
    /// This setting disables the DNS search list: the name is always treated as fully qualified.
    ///
    /// List several name servers to tolerate outages. Each must be able to resolve the name, because a "no such name"
    /// answer is final. Check this setting if discovery finds no addresses although `dig @server name` does.
    #[must_use]
    pub fn name_servers(mut self, servers: impl IntoIterator<Item = SocketAddr>) -> Self {
        self.name_servers = Some(servers.into_iter().collect());
        self
    }

    /// Sets the timeout for one discovery round, including all queries and retries.
    ///
    /// From 100 milliseconds to one minute. Default: 5 seconds. Each name server gets an equal share of this time.
    ///
    /// A longer timeout helps with slow or distant name servers; a shorter one reports outages sooner. Increase it if
    /// the log shows `request timed out` although `dig` works.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    fn configuration(&self) -> Result<(ResolverConfig, ResolverOpts), NetError> {
        let Some(servers) = &self.name_servers else { return self.system.read() };
        let servers = servers.iter().map(|server| {
            let mut config = NameServerConfig::udp_and_tcp(server.ip());
            config.connections.iter_mut().for_each(|connection| connection.port = server.port());
            config
        });
        Ok((ResolverConfig::from_name_servers(servers.collect()), ResolverOpts::default()))
    }

    /// Queries the name servers in order, until one answers.
    ///
    /// Uses one resolver per server, because hickory does not fail over to the next server on SERVFAIL or REFUSED.
    async fn ask(&self, config: ResolverConfig, mut options: ResolverOpts) -> Result<Resolved, NetError> {
        let names = candidates(&Name::from_ascii(&self.name)?, config.search(), options.ndots);
        let servers = config.name_servers();
        // Divide the time among the servers, and among the three queries that may run in sequence: SRV, A and AAAA.
        options.timeout = self.timeout / 3 / u32::try_from(servers.len().max(1)).unwrap_or(u32::MAX);
        options.attempts = 0;
        options.cache_size = 0;
        options.use_hosts_file = ResolveHosts::Never;
        let mut failure = NetError::NoConnections;
        for server in servers {
            let config = ResolverConfig::from_name_servers(vec![server.clone()]);
            let resolver = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
            let resolver = resolver.with_options(options.clone()).build()?;
            let outcome = match self.port {
                Some(port) => addresses(&resolver, &names, port).await.map(|found| (found, None)),
                None => services(&resolver, &names).await,
            };
            match outcome {
                Ok(found) => return Ok(found),
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }
}

impl Discoverer for DnsDiscoverer {
    async fn discover(&self) -> Result<Vec<SocketAddr>, DiscoverError> {
        Ok(list(self).await?.addrs)
    }

    async fn discover_into(&self, addrs: &mut Vec<SocketAddr>) -> Result<(), DiscoverError> {
        self.validate()?;
        let failed = |error: NetError| DiscoverError::new(format!("{}: {error}", self.name));
        let mut failure = NetError::Timeout;
        let round = async {
            loop {
                let outcome = match self.configuration() {
                    Ok((config, options)) => self.ask(config, options).await,
                    Err(error) => Err(error),
                };
                match outcome {
                    Ok(found) => return found,
                    Err(error) => failure = error,
                }
                sleep(RETRY_PAUSE).await;
            }
        };
        let Ok((found, of_target)) = timeout(self.timeout, round).await else { return Err(failed(failure)) };
        let is_empty = found.is_empty().then(|| "no such name, or no addresses".to_owned());
        self.log.note(&self.name, of_target.as_ref().map(|error| format!("a target: {error}")).or(is_empty).as_ref());
        addrs.extend(found);
        of_target.map_or(Ok(()), |error| Err(failed(error)))
    }

    /// Checks that the DNS name, the port, the name servers and the timeout are valid.
    fn validate(&self) -> Result<(), DiscoverError> {
        let invalid = |setting, value: String, problem| Err(DiscoverError::invalid(setting, value, problem));
        let servers = self.name_servers.as_deref();
        if let Err(problem) = check_host(&self.name) {
            invalid("DNS name", self.name.clone(), problem)
        } else if self.port == Some(0) {
            invalid("peer port", "0".to_owned(), "must be from 1 to 65535")
        } else if !(Duration::from_millis(100)..=Duration::from_secs(60)).contains(&self.timeout) {
            invalid("DNS timeout", format!("{:?}", self.timeout), "must be from 100 milliseconds to one minute")
        } else if let Some(count) = servers.map(<[_]>::len).filter(|count| !(1..=8).contains(count)) {
            invalid("number of name servers", count.to_string(), "must be from 1 to 8")
        } else if let Some(server) = servers.and_then(|servers| servers.iter().find(|server| server.port() == 0)) {
            invalid("name server", server.to_string(), "the port must be from 1 to 65535")
        } else {
            Ok(())
        }
    }
}

/// Expands a name with the DNS search list. Returns the fully qualified names in lookup order.
///
/// hickory can do this itself, but it reports only the last lookup's result, which can hide an earlier failure. For
/// example, while Kubernetes DNS is starting, in-cluster lookups fail, and the last candidate gets "no such name". The
/// node would wrongly conclude that it has no peers.
fn candidates(name: &Name, search: &[Name], ndots: usize) -> Vec<Name> {
    let search = if name.is_fqdn() { &[] } else { search };
    // Skip candidates that are too long to be a DNS name.
    let mut names: Vec<Name> = search.iter().filter_map(|domain| name.clone().append_domain(domain).ok()).collect();
    let position = if usize::from(name.num_labels()) > ndots { 0 } else { names.len() };
    let mut complete = name.clone();
    complete.set_fqdn(true);
    names.insert(position, complete);
    names
}

/// Tries each name in order, and returns the records of the first one that resolves. If none resolves, returns a query
/// error, or an empty list if there was no error.
async fn search(resolver: &TokioResolver, names: &[Name], kinds: &[RecordType]) -> Result<Vec<Lookup>, NetError> {
    let mut failure = None;
    for name in names {
        let mut found = Vec::new();
        for kind in kinds {
            match resolver.lookup(name.clone(), *kind).await {
                Ok(answer) => found.push(answer),
                // The name does not exist, so it has no records of other types either.
                Err(error) if error.is_nx_domain() => break,
                Err(error) if error.is_no_records_found() => {}
                // Do not let another error replace a timeout, which must end the search.
                Err(_) if matches!(failure, Some(NetError::Timeout)) => {}
                Err(error) => failure = Some(error),
            }
        }
        if !found.is_empty() {
            return Ok(found);
        }
        // After a timeout, do not try the next name. The name that timed out may be the right one, and the next name
        // may belong to another cluster.
        if matches!(failure, Some(NetError::Timeout)) {
            break;
        }
    }
    failure.map_or(Ok(Vec::new()), Err)
}

async fn addresses(resolver: &TokioResolver, names: &[Name], port: u16) -> Result<Vec<SocketAddr>, NetError> {
    let answers = search(resolver, names, &[RecordType::A, RecordType::AAAA]).await?;
    let ips = answers.iter().flat_map(Lookup::answers).filter_map(|record| record.data.ip_addr());
    Ok(ips.map(|ip| SocketAddr::new(ip, port)).collect())
}

async fn services(resolver: &TokioResolver, names: &[Name]) -> Result<Resolved, NetError> {
    let answers = search(resolver, names, &[RecordType::SRV]).await?;
    let mut known: BTreeMap<&Name, Vec<IpAddr>> = BTreeMap::new();
    for record in answers.iter().flat_map(Lookup::additionals) {
        if let Some(ip) = record.data.ip_addr() {
            known.entry(&record.name).or_default().push(ip);
        }
    }
    let mut found = Vec::new();
    let mut lookups = JoinSet::new();
    for record in answers.iter().flat_map(Lookup::answers) {
        let RData::SRV(service) = &record.data else { continue };
        let port = service.port;
        if let Some(ips) = known.get(&service.target) {
            found.extend(ips.iter().map(|ip| SocketAddr::new(*ip, port)));
        // Skip the target ".", which means "service not available" (RFC 2782).
        } else if !service.target.is_root() && lookups.len() < MAX_TARGETS {
            let resolver = resolver.clone();
            let target = [service.target.clone()];
            lookups.spawn(async move { addresses(&resolver, &target, port).await });
        }
    }
    let mut failure = None;
    for outcome in lookups.join_all().await {
        match outcome {
            Ok(addresses) => found.extend(addresses),
            Err(error) => failure = Some(error),
        }
    }
    match failure {
        Some(error) if found.is_empty() => Err(error),
        failure => Ok((found, failure)),
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests;
