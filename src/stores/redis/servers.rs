//! The kinds of Redis deployments, and how to connect to each.

use std::{sync::Arc, time::Duration};

use ::redis::{AsyncConnectionConfig, Client, Cmd, ErrorKind, RedisResult, Value, aio::ConnectionLike as _};
use tokio::{task::JoinSet, time::sleep};

use crate::node::Clock;

use super::{
    cluster::Cluster,
    cluster_server::ClusterConnection,
    credentials::Credentials,
    deadline::ServerConnection,
    dialer::{Dialer, with_address},
    error::refusal_of_client,
};

/// Maximum number of requests in the client's queue for the socket. If the queue is full, callers wait.
const QUEUE: usize = 512;
/// The head start of each server over the next one in [`first_success`].
const HEAD_START: Duration = Duration::from_millis(25);

pub(super) enum Servers {
    /// A server and its replicas. Never empty.
    Single(Vec<Client>),
    Cluster(Box<Cluster>),
    #[cfg(feature = "redis-sentinel")]
    Sentinel(Box<super::sentinel::Sentinels>),
}

/// A connection that many requests can use at the same time. Cheap to clone.
#[derive(Clone)]
pub(super) enum Connection {
    Single(ServerConnection),
    Cluster(ClusterConnection),
}

impl Servers {
    pub(super) fn dialer(&self) -> Dialer {
        if let Self::Cluster(cluster) = self { cluster.dialer() } else { Dialer::default() }
    }

    /// Connects without a timeout. Successive values of `turn` rotate through the servers.
    pub(super) async fn connect(
        &self,
        turn: usize,
        credentials: &Arc<Credentials>,
        clock: &Clock,
    ) -> RedisResult<Connection> {
        match self {
            Self::Single(clients) => {
                open_single(&clients[turn % clients.len()], credentials).await.map(Connection::Single)
            }
            Self::Cluster(cluster) => cluster.connect(turn, credentials, clock).await.map(Connection::Cluster),
            #[cfg(feature = "redis-sentinel")]
            Self::Sentinel(sentinels) => sentinels.connect(turn, credentials).await.map(Connection::Single),
        }
    }
}

impl Connection {
    /// Sends a request and returns its answer. The caller has to apply the timeout.
    pub(super) async fn ask(&mut self, cmd: &Cmd) -> RedisResult<Value> {
        let answer = match self {
            Self::Single(connection) => connection.ask(cmd).await,
            Self::Cluster(connection) => connection.req_packed_command(cmd).await,
        };
        answer?.extract_error()
    }
}

/// Connects to one server. Neither connecting nor the requests on the connection have a timeout.
pub(super) async fn open(client: &Client, credentials: &Credentials) -> RedisResult<ServerConnection> {
    #[cfg(feature = "redis-tls")]
    if super::tls::is_used(client.get_connection_info()) {
        super::tls::choose_provider();
    }
    credentials.open(client.get_connection_info().clone(), &config()).await.map(ServerConnection::new)
}

fn config() -> AsyncConnectionConfig {
    AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None).set_pipeline_buffer_size(QUEUE)
}

/// Connects to a server that may be a proxy. twemproxy closes the connection after the client's usual `CLIENT SETINFO`.
async fn open_single(client: &Client, credentials: &Credentials) -> RedisResult<ServerConnection> {
    let info = client.get_connection_info().clone();
    let settings = info.redis_settings().clone().set_skip_set_lib_name();
    let mut connection = open(&Client::open(info.set_redis_settings(settings))?, credentials).await?;
    // A paused server accepts connections too, and would later count all requests that were sent to it. Any answer will
    // do, except the errors with which Redis closes a new connection.
    match connection.inner.send_packed_command(&::redis::cmd("PING")).await.map(Value::extract_error) {
        Ok(Ok(_pong)) => Ok(connection),
        Ok(Err(answer)) => refusal_of_client(&answer).map_or(Ok(connection), Err),
        Err(error) => {
            let dialer = &credentials.dialer;
            Err(dialer.explain(error, client.get_connection_info(), &dialer.with_resolver(&config())).await)
        }
    }
}

/// Returns a client for another address, with the credentials and TLS settings of `client`.
pub(super) fn at_address(client: &Client, host: String, port: u16) -> RedisResult<Client> {
    Client::open(with_address(client.get_connection_info(), host, port))
}

/// Runs the attempts concurrently, and returns the first success. If all fail, returns the first error.
///
/// Each attempt starts a little after the one before. So usually only the first runs, and a silent server delays
/// little.
pub(super) async fn first_success<T: Send + 'static>(
    attempts: impl IntoIterator<Item = impl Future<Output = RedisResult<T>> + Send + 'static>,
) -> RedisResult<T> {
    let mut running = JoinSet::new();
    for (rank, attempt) in (0..).zip(attempts) {
        running.spawn(async move {
            if rank > 0 {
                sleep(HEAD_START * rank).await;
            }
            attempt.await
        });
    }
    let mut first_error = None;
    while let Some(outcome) = running.join_next().await {
        match outcome.unwrap_or_else(|ended| Err(std::io::Error::other(ended).into())) {
            Ok(success) => return Ok(success),
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    Err(first_error.unwrap_or_else(|| (ErrorKind::InvalidClientConfig, "no server to connect to").into()))
}
