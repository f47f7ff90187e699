//! The segments of a sliding window that count at one instant, whichever clock has chosen them.

use std::ops::Range;

use smallvec::SmallVec;

use crate::bucket::{Segment, Timestamp};

use super::{Calendar, Offset};

/// The segments that a decision adds up.
pub(in crate::table) struct Counting {
    period: u32,
    /// The numbers of the segments that count by each clock. The first clock is this node's.
    by_clock: SmallVec<(Range<u64>, Offset), 2>,
}

impl Calendar {
    /// Returns the current segment by this node's clock.
    pub(in crate::table) fn segment_at(&self, period: u32, now: Timestamp) -> Segment {
        Segment::at(self.wall_at(now), period)
    }

    /// Returns whether a request would add up this segment now.
    pub(in crate::table) fn still_counts(&self, segment: Segment, now: Timestamp) -> bool {
        let counting = self.counting(self.segment_at(segment.period, now), now);
        counting.by_clock.iter().any(|(numbers, _)| numbers.contains(&segment.number))
    }

    /// Returns the segments that count for a request in `chosen`. That need not be the current segment: the request may
    /// be from a peer, or its thread may have been stalled.
    pub(in crate::table) fn counting(&self, chosen: Segment, now: Timestamp) -> Counting {
        let clocks = self.clocks(now);
        let offset = self.offset();
        let period = chosen.period;
        let number = |clock: Offset, at| Segment::at(clock.wall_at(at), period).number;
        // A peer whose clock is slightly ahead already counts in the next segment.
        let range = |first: u64, last: u64| first.saturating_sub(Segment::PER_PERIOD)..last + 2;
        let current = number(offset, now);
        let mut by_clock = SmallVec::new();
        if chosen.number.abs_diff(current) <= 1 {
            by_clock.push((range(chosen.number, current.max(chosen.number)), offset));
        } else {
            by_clock.extend([current, chosen.number].map(|number| (range(number, number), offset)));
        }
        // Permits from before a jump return when they would have without it.
        for former in &clocks.former {
            let numbers = range(number(former.offset, now), number(former.offset, former.until));
            by_clock.extend((!numbers.is_empty()).then_some((numbers, former.offset)));
        }
        // A clock that is behind is left out, because it would keep this node's permits for too long.
        for peer in clocks.recent_peers(now).filter(|peer| peer.offset > offset && !peer.offset.is_near(offset)) {
            let ahead = number(peer.offset, now);
            by_clock.push((range(ahead, ahead), peer.offset));
        }
        Counting { period, by_clock }
    }
}

impl Counting {
    /// Calls `visit` once with each segment.
    #[inline(always)]
    pub(in crate::table) fn for_each(&self, mut visit: impl FnMut(Segment)) {
        let by_clock = &*self.by_clock;
        for (at, (numbers, _)) in by_clock.iter().enumerate() {
            for number in numbers.clone() {
                if !by_clock[..at].iter().any(|(earlier, _)| earlier.contains(&number)) {
                    visit(Segment { period: self.period, number });
                }
            }
        }
    }

    /// Returns whether the segments return their permits in the order of their numbers.
    pub(super) fn has_one_clock(&self) -> bool {
        self.by_clock.len() == 1
    }

    /// Returns when the permits of a segment return.
    pub(super) fn return_of(&self, segment: Segment) -> Timestamp {
        let clocks = self.by_clock.iter().filter(|(numbers, _)| numbers.contains(&segment.number));
        let by_clocks = clocks.map(|(_, clock)| clock.shows(segment.expiry())).max().unwrap_or_default();
        // A segment that is ahead of this node's clock goes on counting if that clock reaches it meanwhile.
        let offset = self.by_clock[0].1;
        let is_reached = || Segment::at(offset.wall_at(by_clocks), self.period).number + 1 >= segment.number;
        if !self.has_one_clock() && is_reached() { by_clocks.max(offset.shows(segment.expiry())) } else { by_clocks }
    }
}
