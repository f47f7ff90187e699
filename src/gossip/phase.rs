//! The life cycle of an engine.

use std::time::Duration;

use crate::bucket::Timestamp;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// The node waits for the first result of discovery.
    Searching { since: Timestamp },
    /// The node has announced itself, and waits for the state of the cluster.
    Joining {
        since: Timestamp,
        /// When a part of that state last arrived.
        progress: Timestamp,
        /// The number of transfers that delivered records, but did not make the node ready.
        setbacks: u32,
    },
    /// [`Event::Ready`](super::Event::Ready) was emitted.
    Ready,
    /// The node hands its last updates to a peer, and stops at the time `until`.
    Leaving { since: Timestamp, until: Timestamp },
    /// [`Event::Left`](super::Event::Left) was emitted. The engine runs no timers, and accepts no streams.
    Left,
}

impl Phase {
    /// If its announcements go unanswered for this long, a node assumes that it is the first in the cluster.
    pub(super) const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(2);
    /// After this many setbacks, further transfers do not count as progress. Otherwise, a link that always breaks in
    /// the middle of a transfer would block a deploy for ever.
    const MAX_SETBACKS: u32 = 8;
    /// Maximum duration of a leaving node's last exchange, and of the hand-over of sums. It covers the round trips
    /// between regions, and leaves time to stop before `Limiter::close` gives up.
    pub(super) const MAX_LEAVE_TIME: Duration = Duration::from_secs(2);

    pub(super) fn is_joining(self) -> bool {
        matches!(self, Self::Searching { .. } | Self::Joining { .. })
    }

    /// Postpones the timeout of a join, because its transfer has made progress.
    pub(super) fn note_progress(&mut self, now: Timestamp) {
        match self {
            // A peer has found this node before discovery has answered.
            Self::Searching { since } => *self = Self::Joining { since: *since, progress: now, setbacks: 0 },
            Self::Joining { progress, setbacks, .. } if *setbacks < Self::MAX_SETBACKS => *progress = now,
            _ => {}
        }
    }
}
