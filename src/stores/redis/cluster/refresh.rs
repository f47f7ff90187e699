//! The task that fetches the slots of a cluster, from any server that answers.

use std::{mem, sync::Arc};

use ::redis::{Client, ErrorKind, RedisResult};
use tokio::time::timeout;

use crate::stores::redis::{
    credentials::Credentials,
    deadline::ServerConnection,
    dialer::host_of,
    error::{Cause, overdue_attempt},
    link::MAX_CONNECT_TIME,
    servers::{first_success, open},
};

use super::{
    Cluster,
    slots::{Member, SlotList},
};

/// Maximum number of listed servers that a refresh asks, besides those of the URLs.
const MAX_ASKED: usize = 16;
/// One in so many refreshes also checks that the URLs still lead to the same cluster.
const SEED_TURN: usize = 8;

/// A refresh that has begun. Dropping it ends it, so the next caller refreshes if the task's runtime shuts down.
pub(super) struct Refresh {
    cluster: Arc<Cluster>,
    turn: usize,
    outcome: Result<(), Cause>,
}

/// A server that a refresh asks.
#[derive(Clone)]
struct Source {
    client: Client,
    /// A listed server must list itself, because its address may belong to another cluster by now. `None` for a seed.
    member: Option<Member>,
    /// `None` if the refresh has to connect.
    connection: Option<ServerConnection>,
}

impl Refresh {
    pub(super) fn new(cluster: Arc<Cluster>, turn: usize) -> Self {
        Self { cluster, turn, outcome: Err(overdue_attempt()) }
    }

    pub(super) async fn run(mut self) {
        let (cluster, turn) = (Arc::clone(&self.cluster), self.turn);
        let ask = |source: Source| source.ask(Arc::clone(&cluster.settings.credentials));
        match timeout(MAX_CONNECT_TIME, first_success(self.sources().into_iter().map(ask))).await {
            Ok(Ok(list)) => {
                cluster.install(list);
                self.outcome = Ok(());
            }
            Ok(Err(error)) => return self.outcome = Err(Arc::new(error)),
            Err(_elapsed) => return,
        }
        drop(self);

        // The remains of a broken cluster may keep answering, while the URLs lead to its replacement. But a seed of the
        // same cluster may be cut off from the others, so its list is no better than the present one.
        if turn % SEED_TURN == SEED_TURN - 1
            && let seed = Source::seed(&cluster.seeds[turn / SEED_TURN % cluster.seeds.len()])
            && let Ok(Ok(list)) = timeout(MAX_CONNECT_TIME, ask(seed)).await
            && !list.members.iter().any(|member| cluster.map.read().list.has(member))
        {
            cluster.install(list);
        }
    }

    /// Returns the open connections, and then all servers to which the refresh can connect.
    fn sources(&self) -> Vec<Source> {
        let mut open = Vec::new();
        let mut new: Vec<_> = self.cluster.seeds.iter().map(Source::seed).collect();
        let map = self.cluster.map.read();
        for member in map.list.members.iter().take(MAX_ASKED) {
            let Some(client) = self.cluster.client_at(&member.address) else { continue };
            let source = Source { client, member: Some(member.clone()), connection: None };
            if let Some((connection, _)) = map.links.get(&member.address).and_then(|entry| entry.link.current()) {
                open.push(Source { connection: Some(connection), ..source.clone() });
            }
            // The open connection may have died while it was idle.
            new.push(source);
        }
        // A server that is cut off from the others may answer with an outdated list, so do not always prefer the same.
        for sources in [&mut open, &mut new] {
            let first = self.turn % sources.len().max(1);
            sources.rotate_left(first);
        }
        [open, new].concat()
    }
}

impl Drop for Refresh {
    fn drop(&mut self) {
        let Cluster { schedule, settings, refreshed, .. } = &*self.cluster;
        schedule.lock().end(self.turn, mem::replace(&mut self.outcome, Ok(())), settings.clock.now());
        refreshed.notify_waiters();
    }
}

impl Source {
    fn seed(client: &Client) -> Self {
        Self { client: client.clone(), member: None, connection: None }
    }

    async fn ask(self, credentials: Arc<Credentials>) -> RedisResult<SlotList> {
        let mut connection = match self.connection {
            Some(connection) => connection,
            None => open(&self.client, &credentials).await?,
        };
        let answer = connection.ask(::redis::cmd("CLUSTER").arg("SLOTS")).await?;
        let server = self.client.get_connection_info();
        let list = SlotList::parse(&answer, host_of(server).unwrap_or_default());
        let reason = if list.ranges.is_empty() {
            "the server is not a member of the cluster, or lists no master with an address"
        } else if self.member.is_some_and(|member| !list.has(&member)) {
            "the server is not a member of the cluster"
        } else {
            return Ok(list);
        };
        Err((ErrorKind::Client, reason, server.addr().to_string()).into())
    }
}
