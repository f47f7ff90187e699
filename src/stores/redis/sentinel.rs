//! Connects to the master that Sentinel names.
//!
//! The Sentinel client of the `redis` crate has fixed timeouts, which a slow name lookup exceeds on every attempt. So
//! this module sends the two commands of the discovery itself.

use std::sync::Arc;

use ::redis::{Client, ConnectionAddr, ErrorKind, RedisResult, Role};

use crate::setting::InvalidSetting;

use super::{
    credentials::Credentials,
    deadline::ServerConnection,
    servers::{at_address, first_success, open},
};

pub(super) struct Sentinels {
    /// Never empty.
    sentinels: Vec<Client>,
    name: String,
    /// The credentials, database and TLS settings of the master. Its address is replaced.
    master: Client,
}

impl Sentinels {
    /// Takes the master's name from the host of `master`.
    pub(super) fn new(master: Client, sentinels: Vec<Client>) -> Result<Self, InvalidSetting> {
        let (ConnectionAddr::Tcp(name, _) | ConnectionAddr::TcpTls { host: name, .. }) =
            master.get_connection_info().addr()
        else {
            return Err(InvalidSetting::new("master", "a Unix socket", "redis://user:password@name/database"));
        };
        if sentinels.is_empty() {
            return Err(InvalidSetting::new("list of URLs", "empty", "the URLs of one or more Sentinels"));
        }
        for (index, sentinel) in sentinels.iter().enumerate() {
            let database = sentinel.get_connection_info().redis_settings().db();
            let bounds = "0, because a Sentinel has no databases; select one in the master's URL";
            InvalidSetting::check(&format!("database of URL {index}"), database, database == 0, bounds)?;
        }
        Ok(Self { sentinels, name: name.clone(), master })
    }

    /// Connects to the master, through the first Sentinel that names a working one.
    pub(super) async fn connect(&self, turn: usize, credentials: &Arc<Credentials>) -> RedisResult<ServerConnection> {
        let mut sentinels = self.sentinels.clone();
        sentinels.rotate_left(turn % self.sentinels.len());
        let attempt = |sentinel| through(sentinel, self.name.clone(), self.master.clone(), Arc::clone(credentials));
        first_success(sentinels.into_iter().map(attempt)).await
    }
}

async fn through(
    sentinel: Client,
    name: String,
    master: Client,
    credentials: Arc<Credentials>,
) -> RedisResult<ServerConnection> {
    let mut question = ::redis::cmd("SENTINEL");
    question.arg("GET-MASTER-ADDR-BY-NAME").arg(&name);
    // A Sentinel keeps the credentials of its URL.
    let mut sentinel = open(&sentinel, &Credentials::new(credentials.dialer.clone())).await?;
    let Some((host, port)) = question.query_async(&mut sentinel.inner).await? else {
        return Err((ErrorKind::MasterNameNotFoundBySentinel, "Sentinel monitors no master of this name", name).into());
    };
    let master = at_address(&master, host, port)?;
    let mut connection = open(&master, &credentials).await?;
    // A Sentinel may not have learned of the last failover yet.
    match ::redis::cmd("ROLE").query_async(&mut connection.inner).await? {
        Role::Primary { .. } => Ok(connection),
        _ => {
            let server = master.get_connection_info().addr().to_string();
            Err((ErrorKind::Client, "the server that Sentinel names is not a master", server).into())
        }
    }
}
