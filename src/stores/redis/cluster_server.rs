//! The cluster client's connection to one server.
//!
//! The client repeats each request that times out or loses its connection. That suits its requests for the list of
//! servers. But a stalled server would run every copy of a script, so this connection hides these failures of scripts.
//! It also exempts probes from the timeout, which is shorter than the time for which a server may be silent.

use std::{
    collections::BTreeMap,
    io,
    pin::pin,
    sync::{Arc, Weak},
    time::Duration,
};

use ::redis::{
    AsyncConnectionConfig, Cmd, ConnectionInfo, ErrorKind, IntoConnectionInfo, Pipeline, RedisFuture, RedisResult,
    Value,
    aio::ConnectionLike,
    cluster_async::{self, Connect},
};
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::node::unguessable_u64;

use super::{
    credentials::{Credentials, with_login},
    deadline::ServerConnection,
    error::is_connection_lost,
    script::Script,
    silence::Probe,
    unreachable::Unreachable,
};

/// The client frees a request whose caller has left only when that request wakes up.
const WAKE_INTERVAL: Duration = Duration::from_secs(1);

/// The process's clusters, by a random key.
///
/// The client reconnects by itself, and passes only its fixed settings to [`Connect`]. So the user's name in these
/// settings begins with a key of this map. The key is removed before the name is sent.
static CLUSTERS: Mutex<BTreeMap<u64, Registration>> = Mutex::new(BTreeMap::new());

/// What a new connection needs from its cluster.
#[derive(Clone)]
struct Registration {
    credentials: Weak<Credentials>,
    unreachable: Arc<Unreachable>,
}

pub(super) type ClusterConnection = cluster_async::ClusterConnection<ClusterServer>;

#[derive(Clone)]
pub(super) struct ClusterServer(ServerConnection);

impl ClusterServer {
    async fn ask_without_timeout(mut self, cmd: &Cmd) -> RedisResult<Value> {
        self.0.inner.set_response_timeout(Duration::MAX);
        let mut answer = pin!(self.0.ask(cmd));
        loop {
            match timeout(WAKE_INTERVAL, &mut answer).await {
                Ok(Err(error)) if Script::is_refund(cmd) && is_connection_lost(&error) => {
                    // The client passes this kind of I/O error on, instead of repeating the request.
                    return Err(io::Error::new(io::ErrorKind::Unsupported, error).into());
                }
                Ok(answer) => return answer,
                Err(_elapsed) => {}
            }
        }
    }
}

/// Returns the user's name with which a cluster's client finds `credentials` and `unreachable`.
pub(super) fn register(
    credentials: &Arc<Credentials>,
    unreachable: &Arc<Unreachable>,
    server: &ConnectionInfo,
) -> String {
    let credentials = Arc::downgrade(credentials);
    let mut all = CLUSTERS.lock();
    all.retain(|_, known| known.credentials.strong_count() > 0);
    let known = all.iter().find(|(_, known)| known.credentials.ptr_eq(&credentials));
    let key = known.map_or_else(unguessable_u64, |(key, _)| *key);
    all.insert(key, Registration { credentials, unreachable: Arc::clone(unreachable) });
    format!("{key}:{}", server.redis_settings().username().unwrap_or_default())
}

/// Reverses [`register`]. Returns `None` if the credentials were dropped.
fn registered(server: &ConnectionInfo) -> Option<(Arc<Credentials>, Arc<Unreachable>, ConnectionInfo)> {
    let settings = server.redis_settings();
    let (key, user) = settings.username()?.split_once(':')?;
    let Registration { credentials, unreachable } = CLUSTERS.lock().get(&key.parse::<u64>().ok()?)?.clone();
    Some((credentials.upgrade()?, unreachable, with_login(server, user, settings.password())))
}

impl Connect for ClusterServer {
    fn connect_with_config<'a, T>(info: T, config: AsyncConnectionConfig) -> RedisFuture<'a, Self>
    where
        T: IntoConnectionInfo + Send + 'a,
    {
        Box::pin(async move {
            let Some((credentials, unreachable, server)) = registered(&info.into_connection_info()?) else {
                return Err((ErrorKind::Client, "the client was dropped").into());
            };
            let outcome = credentials.open(server.clone(), &config).await;
            unreachable.note(server.addr(), &outcome);
            outcome.map(ServerConnection::new).map(Self)
        })
    }
}

impl ConnectionLike for ClusterServer {
    fn req_packed_command<'a>(&'a mut self, cmd: &'a Cmd) -> RedisFuture<'a, Value> {
        if Script::is_call(cmd) || Probe::is_command(cmd) {
            Box::pin(self.clone().ask_without_timeout(cmd))
        } else {
            self.0.inner.req_packed_command(cmd)
        }
    }

    fn req_packed_commands<'a>(
        &'a mut self,
        pipeline: &'a Pipeline,
        offset: usize,
        count: usize,
    ) -> RedisFuture<'a, Vec<Value>> {
        self.0.inner.req_packed_commands(pipeline, offset, count)
    }

    fn get_db(&self) -> i64 {
        self.0.inner.get_db()
    }
}
