//! The clock that chooses a node's windows: that of its host, or the time that has outvoted it.

use std::sync::{
    OnceLock,
    atomic::{
        AtomicBool,
        Ordering::{Acquire, Release},
    },
};

use crate::table::primitives::SharedWords;

use super::{Offset, WallOffset};

/// The result of a vote on the time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Vote {
    /// The host's clock during the vote.
    pub host: Offset,
    /// The clock that the node follows. It equals `host` unless that clock is outvoted.
    pub time: Offset,
    /// Whether a member's clock has shown `time` without a jump. Otherwise, the whole cluster may just have been set.
    pub has_witness: bool,
}

#[derive(Debug, Default)]
pub(super) struct OwnClock {
    /// The host's clock, and its first value. Without a source, the wall clock equals the monotonic clock.
    host: OnceLock<(WallOffset, Offset)>,
    /// Whether `vote` has outvoted the host's clock. Its Release store follows the write of `vote`.
    is_outvoted: AtomicBool,
    /// [`Vote::host`] and [`Vote::time`] of the last vote that has outvoted the host's clock.
    vote: OnceLock<SharedWords<2>>,
}

impl OwnClock {
    pub(super) fn set_host(&self, source: WallOffset) {
        self.host.get_or_init(|| (source.clone(), source.get()));
    }

    pub(super) fn source(&self) -> Option<&WallOffset> {
        self.host.get().map(|(source, _)| source)
    }

    #[inline]
    pub(super) fn host(&self) -> Offset {
        self.host.get().map(|(source, _)| source.get()).unwrap_or_default()
    }

    pub(super) fn is_host_steady(&self) -> bool {
        self.host.get().is_none_or(|(source, first)| source.get().is_near(*first))
    }

    #[inline]
    pub(super) fn get(&self) -> Offset {
        if self.is_outvoted.load(Acquire) { self.voted() } else { self.host() }
    }

    #[cold]
    #[inline(never)]
    fn voted(&self) -> Offset {
        let host = self.host();
        let Some(vote) = self.vote.get() else { return host };
        let [host_at_vote, time] = vote.read().map(|word| Offset(word.cast_signed()));
        // After a jump, the monotonic clock may be the wrong one: it stops in a frozen virtual machine.
        if host.agrees_with(host_at_vote) { time } else { host }
    }

    /// Only one thread at a time may call this.
    pub(super) fn follow(&self, Vote { host, time, .. }: Vote) {
        if time != host {
            let words = [host, time].map(|offset| offset.0.cast_unsigned());
            self.vote.get_or_init(|| SharedWords::new(words)).write(words);
        }
        self.is_outvoted.store(time != host, Release);
    }
}
