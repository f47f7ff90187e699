//! The TCP ports of listed addresses that answer no announcement.

use std::time::Duration;

use crate::bucket::Timestamp;

/// The result of connecting to the TCP port of an address that answers no announcement.
///
/// A node with another secret never answers. Only its open port tells it from a node that has not started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// The connection was accepted.
    Open,
    /// The connection was refused.
    Closed,
    /// The host has not answered.
    Unreachable,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct TriedPort {
    pub(crate) port: Port,
    /// Since when all attempts have timed out, if the last one has.
    timeouts_since: Option<Timestamp>,
}

impl TriedPort {
    pub(super) const UNTRIED: Self = Self { port: Port::Unreachable, timeouts_since: None };
    /// An open port counts as closed after timeouts for this long, because a deleted host refuses nothing.
    const PATIENCE: Duration = Duration::from_secs(30);

    pub(super) fn note(&mut self, result: Port, now: Timestamp) {
        if result != Port::Unreachable {
            *self = Self { port: result, timeouts_since: None };
        } else if self.port == Port::Open
            && now.saturating_since(*self.timeouts_since.get_or_insert(now)) >= Self::PATIENCE
        {
            self.port = Port::Closed;
        }
    }
}
