//! The address of a server in a cluster, and the logins that the server may accept.
//!
//! The cluster lists its servers without credentials. If the URLs have different ones, only a server knows the right ones.

use ::redis::{Client, ConnectionInfo, RedisResult};

use super::{
    credentials::{Credentials, with_login},
    servers::{at_address, open},
};

#[derive(Clone)]
pub(super) struct Endpoint {
    /// One client for each distinct login, in the order of the URLs. They differ in nothing else. Never empty.
    clients: Vec<Client>,
}

impl Endpoint {
    /// Returns the endpoint of each URL, with the logins of all URLs.
    pub(super) fn of_urls(urls: &[Client]) -> RedisResult<Vec<Self>> {
        let mut logins = Vec::new();
        for url in urls {
            let settings = url.get_connection_info().redis_settings();
            let login = (settings.username().unwrap_or_default(), settings.password());
            if !logins.contains(&login) {
                logins.push(login);
            }
        }
        let endpoint = |url: &Client| {
            let servers = logins.iter().map(|(user, password)| with_login(url.get_connection_info(), user, *password));
            Ok(Self { clients: servers.map(Client::open).collect::<RedisResult<_>>()? })
        };
        urls.iter().map(endpoint).collect()
    }

    pub(super) fn at(&self, host: &str, port: u16) -> RedisResult<Self> {
        let clients = self.clients.iter().map(|client| at_address(client, host.to_owned(), port));
        Ok(Self { clients: clients.collect::<RedisResult<_>>()? })
    }

    pub(super) fn server(&self) -> &ConnectionInfo {
        self.clients[0].get_connection_info()
    }

    /// Returns the client with the first login that the server accepts. Each test takes a connection, so the last login
    /// gets no test, and neither does a single login.
    pub(super) async fn choose_login(&self, credentials: &Credentials) -> RedisResult<&Client> {
        let last = self.clients.len() - 1;
        for client in &self.clients[..last] {
            if is_accepted(client, credentials).await? {
                return Ok(client);
            }
        }
        Ok(&self.clients[last])
    }
}

/// Returns an error if the server is unreachable, because no other login would help then.
async fn is_accepted(client: &Client, credentials: &Credentials) -> RedisResult<bool> {
    let mut connection = match open(client, credentials).await {
        Ok(connection) => connection,
        Err(error) if error.is_io_error() => return Err(error),
        // The Redis client drops the code of an error in the set-up. Any other cause recurs with the last login.
        Err(_rejection) => return Ok(false),
    };
    // A connection without a login always opens, and the default user may be allowed to send a `PING`.
    match connection.ask(::redis::cmd("CLUSTER").arg("SLOTS")).await {
        Err(error) if error.is_io_error() => Err(error),
        Err(error) => Ok(!matches!(error.code(), Some("NOAUTH" | "NOPERM"))),
        Ok(_slots) => Ok(true),
    }
}
