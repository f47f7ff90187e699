//! A record of which updates from another node have arrived.

use smallvec::SmallVec;

use super::Version;

/// The versions received from one run: a contiguous prefix (`upto`), plus ranges that arrived out of order.
///
/// Anti-entropy reports only the prefix. If versions 1, 2 and 4 have arrived, it reports 2, so that peers resend 3.
#[derive(Clone, Debug, Default)]
pub(super) struct Received {
    upto: Version,
    /// Up to `MAX_AHEAD` unsorted ranges `(from, to]` that arrived out of order. Dropping one is safe, because
    /// anti-entropy resends its cells.
    ahead: SmallVec<(Version, Version), 2>,
}

impl Received {
    const MAX_AHEAD: usize = 32;

    pub(super) fn upto(&self) -> Version {
        self.upto
    }

    pub(super) fn has_gap(&self) -> bool {
        !self.ahead.is_empty()
    }

    pub(super) fn holds(&self, from: Version, to: Version) -> bool {
        to <= self.upto || self.ahead.iter().any(|range| range.0 <= from && to <= range.1)
    }

    /// Notes that all versions in `(from, to]` have arrived. Returns `true` if no version before this range is missing.
    pub(super) fn cover(&mut self, from: Version, to: Version) -> bool {
        if from > self.upto {
            self.remember(from, to);
            return false;
        }
        self.upto = self.upto.max(to);
        while let Some(at) = self.ahead.iter().position(|range| range.0 <= self.upto) {
            let (_, to) = self.ahead.swap_remove(at);
            self.upto = self.upto.max(to);
        }
        true
    }

    /// Records a range of versions that arrived out of order.
    ///
    /// If the list is full, evicts the lowest range. The highest ones are needed to detect duplicates of recent
    /// datagrams.
    fn remember(&mut self, from: Version, to: Version) {
        if let Some(range) = self.ahead.iter_mut().find(|range| (range.0..=range.1).contains(&from)) {
            range.1 = range.1.max(to);
            return;
        }
        if self.ahead.len() >= Self::MAX_AHEAD
            && let Some(lowest) = (0..self.ahead.len()).min_by_key(|at| self.ahead[*at].1)
        {
            self.ahead.swap_remove(lowest);
        }
        self.ahead.push((from, to));
    }
}
