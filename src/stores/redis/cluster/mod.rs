//! Connects to a Redis cluster, through any of its servers that answers.

use std::{sync::Arc, time::Duration};

use ::redis::{
    Client, ErrorKind, RedisResult, Value,
    cluster::{ClusterClient, ClusterClientBuilder},
    from_redis_value_ref,
};
use parking_lot::Mutex;

use crate::{node::Clock, stores::outage::connect_timeout};

use super::{
    cluster_server::{ClusterConnection, register},
    credentials::Credentials,
    dialer::Dialer,
    servers::{at_address, first_success, open},
    unreachable::Unreachable,
};

/// Maximum number of servers that the client remembers, besides those of its URLs.
const MAX_KNOWN: usize = 16;
/// The other servers get this many times as long to connect as the first server took.
const SLOWER_BY: u32 = 4;

pub(super) struct Cluster {
    /// The servers of the URLs. Never empty.
    seeds: Vec<Client>,
    /// The servers that the cluster had when the client last connected. They replace seeds that have failed since.
    known: Mutex<Vec<Member>>,
    unreachable: Arc<Unreachable>,
    /// See [`Builder::timeout`](super::Builder::timeout).
    timeout: Duration,
    #[cfg(feature = "redis-tls-no-provider")]
    certificates: Option<::redis::TlsCertificates>,
}

/// A server in the answer to `CLUSTER SLOTS`.
#[derive(Clone, PartialEq)]
struct Member {
    host: String,
    port: u16,
    id: String,
}

impl Cluster {
    /// Returns an error if there are no seeds, or if their settings differ.
    pub(super) fn new(seeds: Vec<Client>, timeout: Duration) -> RedisResult<Self> {
        ClusterClient::new(seeds.iter().map(|seed| seed.get_connection_info().clone()))?;
        Ok(Self {
            seeds,
            known: Mutex::default(),
            unreachable: Arc::default(),
            timeout,
            #[cfg(feature = "redis-tls-no-provider")]
            certificates: None,
        })
    }

    #[cfg(feature = "redis-tls-no-provider")]
    pub(super) fn with_certificates(self, certificates: Option<::redis::TlsCertificates>) -> Self {
        Self { certificates, ..self }
    }

    pub(super) fn dialer(&self) -> Dialer {
        Dialer::for_cluster(&self.seeds)
    }

    /// Finds one server that answers, and connects to all servers that it lists.
    ///
    /// The cluster client waits for every server, even a silent one, so it needs a short timeout. A fixed one would be
    /// too short where name lookups or TLS handshakes are slow. It is therefore derived from the first connection.
    pub(super) async fn connect(
        &self,
        turn: usize,
        credentials: &Arc<Credentials>,
        clock: &Clock,
    ) -> RedisResult<ClusterConnection> {
        let mut entries: Vec<_> = self.seeds.iter().map(|seed| (seed.clone(), None)).collect();
        for Member { host, port, id } in self.known.lock().clone() {
            entries.push((at_address(&self.seeds[0], host, port)?, Some(id)));
        }
        // A server that is cut off from the others may answer with an outdated list, so do not always prefer the same.
        let first = turn % entries.len();
        entries.rotate_left(first);
        let asking = entries.into_iter().map(|(client, id)| {
            let clock = clock.clone();
            let credentials = Arc::clone(credentials);
            async move {
                let begin = clock.now();
                let members = members(&client, &credentials, id).await?;
                Ok((client, members, clock.now().saturating_since(begin)))
            }
        });
        let (entry, members, took) = first_success(asking).await?;
        *self.known.lock() = members;
        let within = connect_timeout(self.timeout).max(took * SLOWER_BY);
        // The timeout of the Redis client's own requests, such as `CLUSTER SLOTS`; not of scripts or probes. It must
        // cover a round trip, because a scope may wait longer than the builder's timeout.
        let response_timeout = self.timeout.max(took) * 2;
        let builder = self.builder(&entry, credentials).connection_timeout(within).response_timeout(response_timeout);
        let connection = builder.build()?.get_async_generic_connection().await?;
        // The cluster client reports a success even if it has reached none of the listed servers.
        match self.cause_if_all_fail() {
            Some(cause) => Err((ErrorKind::Io, "could not connect to any server that the cluster lists", cause).into()),
            None => Ok(connection),
        }
    }

    fn cause_if_all_fail(&self) -> Option<String> {
        let known = self.known.lock();
        // A large cluster has further servers, which may work.
        if known.len() == MAX_KNOWN {
            return None;
        }
        let causes = known.iter().map(|member| self.unreachable.cause(&member.host, member.port));
        causes.collect::<Option<Vec<_>>>()?.pop()
    }

    fn builder(&self, entry: &Client, credentials: &Arc<Credentials>) -> ClusterClientBuilder {
        let info = entry.get_connection_info();
        let builder = ClusterClient::builder([info.clone()])
            .username(register(credentials, &self.unreachable, info))
            .overall_response_timeout(None)
            .tcp_settings(info.tcp_settings().clone());
        #[cfg(feature = "redis-tls-no-provider")]
        if let Some(certificates) = self.certificates.clone() {
            return builder.certs(certificates);
        }
        builder
    }
}

/// Asks a server for the members of its cluster. Returns at most [`MAX_KNOWN`] of them.
///
/// A remembered server must list its `id`, because its address may belong to another cluster by now.
async fn members(client: &Client, credentials: &Credentials, id: Option<String>) -> RedisResult<Vec<Member>> {
    let mut connection = open(client, credentials).await?;
    let ranges: Vec<Vec<Value>> = ::redis::cmd("CLUSTER").arg("SLOTS").query_async(&mut connection.inner).await?;
    // A range consists of its first and last slot, its master, and its replicas.
    let listed = || ranges.iter().flat_map(|range| range.iter().skip(2)).filter_map(member);
    if ranges.is_empty() || id.is_some_and(|id| listed().all(|member| member.id != id)) {
        let server = client.get_connection_info().addr().to_string();
        return Err((ErrorKind::Client, "the server is not a member of the cluster", server).into());
    }
    let mut members = Vec::new();
    for member in listed() {
        if members.len() < MAX_KNOWN && !members.contains(&member) {
            members.push(member);
        }
    }
    Ok(members)
}

/// Returns `None` if the cluster does not publish the server's address.
fn member(listed: &Value) -> Option<Member> {
    let [host, port, id, ..] = listed.as_sequence()? else { return None };
    let host = from_redis_value_ref(host).ok().filter(|host: &String| !matches!(host.as_str(), "" | "?"))?;
    Some(Member { host, port: from_redis_value_ref(port).ok()?, id: from_redis_value_ref(id).ok()? })
}
