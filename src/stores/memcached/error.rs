//! Errors of requests to the servers.

use std::{io, sync::Arc, time::Duration};

/// The reason why a [`FixedWindow`](super::FixedWindow) could not decide. Such an error is not a refusal: the request
/// may or may not be within the limit.
///
/// Each variant documents whether the request may have been counted. The limiter never repeats a request, because it
/// could then be counted twice.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MemcachedError {
    /// The server cannot be reached: connecting failed, or the client is waiting to reconnect. The request was not
    /// counted.
    #[error("memcached server {server} cannot be reached")]
    Unreachable {
        /// The server, as it was given to the builder.
        server: Arc<str>,
        /// Why the last attempt to connect failed, or why the last connection was closed.
        source: Arc<io::Error>,
    },
    /// The server did not answer in time. The server may have counted the request, or may count it later.
    #[error("memcached server {server} did not answer within {timeout:?}")]
    Timeout {
        /// The server, as it was given to the builder.
        server: Arc<str>,
        /// The [timeout](super::Builder::timeout) of this call.
        timeout: Duration,
    },
    /// The connection was lost before the answer arrived, or the client closed it because an answer was malformed or
    /// overdue. The request may have been counted.
    #[error("lost the connection to memcached server {server}")]
    Disconnected {
        /// The server, as it was given to the builder.
        server: Arc<str>,
        /// Why the connection was lost, or what is wrong with the answer.
        source: Arc<io::Error>,
    },
    /// The request queue for this server is full, because the client or the server is overloaded. The request was not
    /// counted.
    #[error("{limit} requests are already queued for memcached server {server}")]
    Busy {
        /// The server, as it was given to the builder.
        server: Arc<str>,
        /// The capacity of the send queue. Each tokio runtime has its own queue.
        limit: usize,
    },
    /// The server rejected the request, and did not count it. Possible reasons:
    ///
    /// - The server does not support the meta protocol.
    /// - The server is out of memory.
    /// - The key holds something other than a counter.
    /// - The window is longer than 30 days, and the server's clock is more than one window ahead of the client's.
    #[error("memcached server {server} rejected the request: {message:?}")]
    Refused {
        /// The server, as it was given to the builder.
        server: Arc<str>,
        /// The server's error message, or a description of its unexpected answer. Always one line of printable ASCII.
        message: String,
    },
    /// The call was made outside of a tokio runtime, or its runtime is shutting down. During a shutdown, the request
    /// may have been counted.
    #[error("a memcached limiter needs a running tokio runtime")]
    NoRuntime,
}
