//! The commands that the page can send, and their errors.

use serde::{Deserialize, Serialize};

/// The maximum number of nodes, including those that are down.
pub(crate) const MAX_NODES: usize = 12;
/// The maximum load of one node, in requests per second.
pub(crate) const MAX_LOAD: u32 = 2000;
/// The maximum network delay, in milliseconds.
pub(crate) const MAX_DELAY: u8 = 25;

/// A command from the page. Nodes are numbered from 1.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum Command {
    /// Sets the load of one node, or of every node if `node` is `None`, in requests per second.
    Load { node: Option<usize>, rate: u32 },
    /// Sets the percentage of datagrams that are lost.
    Loss { percent: u8 },
    /// Partitions the network into two halves, or heals it.
    Cut { on: bool },
    /// Sets the time that a message takes from one node to another, in milliseconds.
    Delay { ms: u8 },
    /// Sets how the nodes decide on requests.
    Limit { kind: Limit },
    /// Stops a node as a crash would, without a leave message.
    Kill { node: usize },
    /// Starts a node that was killed.
    Restart { node: usize },
    /// Adds a node.
    Add {},
}

/// How the nodes decide on requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Limit {
    /// Each node decides from its own memory, and shares its admissions.
    #[default]
    Shared,
    /// All requests are forwarded to a single node, which decides.
    Exact,
    /// Like `Exact`, but each node admits a small share by itself while the bucket is more than half full.
    MostlyLocal,
    /// Each node has a limit of its own, and shares nothing.
    Separate,
}

/// Why a command failed. Failed commands have no effect, with one exception: if a new node fails to start, it is listed
/// as down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refused {
    #[error("rate must be at most {MAX_LOAD}, got {0}")]
    Rate(u32),
    #[error("percent must be at most 100, got {0}")]
    Percent(u8),
    #[error("delay must be at most {MAX_DELAY} ms, got {0}")]
    Delay(u8),
    #[error("node must be between 1 and {nodes}, got {node}")]
    Node { node: usize, nodes: usize },
    #[error("node {0} is down")]
    IsDown(usize),
    #[error("node {0} is up")]
    IsUp(usize),
    #[error("there are already {MAX_NODES} nodes, the maximum")]
    TooMany,
    #[error("the node could not be started; see the log in the terminal")]
    CannotStart,
}

impl Command {
    /// Checks that all numbers are within their bounds. `nodes` is the current number of nodes.
    pub(crate) fn check(self, nodes: usize) -> Result<(), Refused> {
        match self {
            Self::Load { rate, .. } if rate > MAX_LOAD => Err(Refused::Rate(rate)),
            Self::Load { node: Some(node), .. } | Self::Kill { node } | Self::Restart { node }
                if !(1..=nodes).contains(&node) =>
            {
                Err(Refused::Node { node, nodes })
            }
            Self::Loss { percent } if percent > 100 => Err(Refused::Percent(percent)),
            Self::Delay { ms } if ms > MAX_DELAY => Err(Refused::Delay(ms)),
            Self::Add {} if nodes >= MAX_NODES => Err(Refused::TooMany),
            _ => Ok(()),
        }
    }
}
