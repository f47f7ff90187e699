//! The servers of a cluster to which connecting fails. The cluster client drops these errors, and lets requests time out.

use std::collections::BTreeMap;

use ::redis::{ConnectionAddr, RedisError, RedisResult};
use parking_lot::Mutex;

/// A cluster has at most about this many servers. Those that have left it stay in the map, until the map is full.
const MAX_SERVERS: usize = 1_000;

/// The last error of each failing server, by host and port.
#[derive(Default)]
pub(super) struct Unreachable(Mutex<BTreeMap<(String, u16), RedisError>>);

impl Unreachable {
    /// Records the outcome of an attempt to connect. Logs when a server begins to fail, and when it works again.
    pub(super) fn note<T>(&self, server: &ConnectionAddr, outcome: &RedisResult<T>) {
        let (ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. }) = server else { return };
        let addr = (host.clone(), *port);
        match outcome {
            Ok(_) => {
                if self.0.lock().remove(&addr).is_some() {
                    tracing::info!(%server, "connected to a server of the Redis cluster again");
                }
            }
            // A healthy server can miss the short timeout too. Probes report a silent server.
            Err(error) if error.is_timeout() => {}
            Err(error) => {
                let mut errors = self.0.lock();
                if errors.len() > MAX_SERVERS {
                    errors.clear();
                }
                let is_new = errors.insert(addr, error.clone()).is_none();
                // The log may block.
                drop(errors);
                if is_new {
                    tracing::warn!(%server, %error, "could not connect to a server of the Redis cluster; retrying");
                }
            }
        }
    }

    /// Returns why connecting to a server has failed, unless a later attempt has succeeded.
    pub(super) fn cause(&self, host: &str, port: u16) -> Option<String> {
        self.0.lock().get(&(host.to_owned(), port)).map(|error| format!("{host}:{port}: {error}"))
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    fn fail(unreachable: &Unreachable, port: u16, kind: io::ErrorKind) {
        unreachable.note::<()>(&ConnectionAddr::Tcp("host".into(), port), &Err(io::Error::from(kind).into()));
    }

    #[test]
    fn timeout_is_no_failure() {
        let unreachable = Unreachable::default();
        fail(&unreachable, 1, io::ErrorKind::TimedOut);
        assert_eq!(unreachable.cause("host", 1), None);
    }

    #[test]
    fn former_servers_are_forgotten() {
        let unreachable = Unreachable::default();
        for port in 1..=2_000 {
            fail(&unreachable, port, io::ErrorKind::ConnectionRefused);
        }
        assert_eq!(unreachable.cause("host", 1), None);
        assert_eq!(unreachable.cause("host", 2_000).unwrap(), "host:2000: connection refused");
    }
}
