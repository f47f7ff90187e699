//! For how long datagrams have waited in the node's socket.
//!
//! Requests may have queued at a paused owner, so the driver first reads the waiting datagrams.
//! Test: `requests_that_queue_at_a_paused_owner_get_at_most_its_share`.

use std::time::Duration;

use crate::bucket::Timestamp;

/// The state in which the driver has last left its socket.
#[derive(Clone, Copy, Debug)]
pub(super) enum Backlog {
    Empty {
        at: Timestamp,
    },
    /// `since` leaves out the time that was reported already.
    Unread {
        since: Timestamp,
    },
}

impl Backlog {
    /// A shorter backlog is a burst of datagrams, and is not reported.
    const STEP: Duration = Duration::from_millis(20);

    pub(super) fn note_socket(&mut self, has_more: bool, now: Timestamp) {
        match self {
            _ if !has_more => *self = Self::Empty { at: now },
            Self::Empty { .. } => *self = Self::Unread { since: now },
            Self::Unread { .. } => {}
        }
    }

    /// Returns whether datagrams may have piled up unnoticed. A pause that ends before the next timer looks like an idle
    /// time. A known backlog does not count, so that a flood cannot hold up the other inputs in each turn.
    pub(super) fn may_be_unnoticed(self, now: Timestamp) -> bool {
        matches!(self, Self::Empty { at } if now.saturating_since(at) >= Self::STEP)
    }

    /// Returns the delay of a turn that should have begun by `deadline`.
    pub(super) fn delay(&mut self, deadline: Timestamp, now: Timestamp) -> Duration {
        let late = now.saturating_since(deadline);
        match *self {
            Self::Unread { since } if now.saturating_since(since) >= Self::STEP => {
                *self = Self::Unread { since: now };
                late.max(now.saturating_since(since))
            }
            Self::Unread { .. } | Self::Empty { .. } => late,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_is_a_delay_and_no_pause() {
        let at = Timestamp::from_millis;
        let mut backlog = Backlog::Empty { at: at(0) };
        assert_eq!([19, 20].map(|now| backlog.may_be_unnoticed(at(now))), [false, true]);
        backlog.note_socket(true, at(20));
        backlog.note_socket(true, at(30));
        assert!(!backlog.may_be_unnoticed(at(500)));
        assert_eq!([39, 45, 50].map(|now| backlog.delay(at(100), at(now)).as_millis()), [0, 25, 0]);
    }
}
