//! Rations: what keys have lately used, in periods of one delivery time `H`.

use crate::bucket::Timestamp;

/// The recent permits of the keys with one hash.
#[derive(Debug, Default)]
pub(super) struct Ration {
    /// The end of the current period, in nanoseconds.
    period_ends: u64,
    /// The permits that this node has admitted in its share.
    in_share: Periods,
    /// All permits by which this node's copies have fallen, including `in_share`.
    recent: Periods,
    closed_until: Timestamp,
}

/// The permits of the current period, and of the two before it. Any `2 H` lie within three periods.
#[derive(Clone, Copy, Debug, Default)]
struct Periods([u32; 3]);

impl Periods {
    fn after(self, periods: u64) -> Self {
        let [current, last, _] = self.0;
        match periods {
            0 => self,
            1 => Self([0, current, last]),
            2 => Self([0, 0, current]),
            _ => Self::default(),
        }
    }

    #[inline]
    fn sum(self) -> u64 {
        let [current, last, oldest] = self.0;
        u64::from(current) + u64::from(last) + u64::from(oldest)
    }

    /// No burst has more than 32 bits, so a larger number would change no decision.
    #[inline]
    fn add(&mut self, permits: u64) {
        self.0[0] = self.0[0].saturating_add(permits.try_into().unwrap_or(u32::MAX));
    }
}

impl Ration {
    /// Forgets the permits from before the last three periods. `period` is `H` in nanoseconds.
    #[inline(always)]
    pub(super) fn advance(&mut self, period: u64, now: Timestamp) {
        let Some(overdue) = now.as_nanos().checked_sub(self.period_ends) else { return };
        let period = period.max(1);
        let passed = (overdue / period).saturating_add(1);
        self.period_ends = self.period_ends.saturating_add(passed.saturating_mul(period));
        self.in_share = self.in_share.after(passed);
        self.recent = self.recent.after(passed);
    }

    #[inline]
    pub(super) fn in_share(&self) -> u64 {
        self.in_share.sum()
    }

    #[inline]
    pub(super) fn recent(&self) -> u64 {
        self.recent.sum()
    }

    #[inline(always)]
    pub(super) fn add_in_share(&mut self, permits: u64) {
        self.in_share.add(permits);
        self.recent.add(permits);
    }

    pub(super) fn add_recent(&mut self, permits: u64) {
        self.recent.add(permits);
    }

    #[inline]
    pub(super) fn is_closed(&self, now: Timestamp) -> bool {
        now < self.closed_until
    }

    pub(super) fn close(&mut self, until: Timestamp) {
        self.closed_until = self.closed_until.max(until);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PERIOD: u64 = 300_000_000;

    #[test]
    fn permits_count_until_the_second_period_after_theirs_ends() {
        for steps in [&[][..], &[600], &[900], &[600, 0, 900]] {
            for (now, expected) in [(1_199, (2, 7)), (1_200, (0, 0)), (90_000, (0, 0))] {
                let mut ration = Ration::default();
                ration.advance(PERIOD, Timestamp::from_millis(599));
                ration.add_in_share(2);
                ration.add_recent(5);
                for millis in steps.iter().chain([&now]) {
                    ration.advance(PERIOD, Timestamp::from_millis(*millis));
                }
                assert_eq!((ration.in_share(), ration.recent()), expected, "{steps:?}, {now}");
            }
        }
    }

    #[test]
    fn shorter_recall_opens_no_share() {
        let mut ration = Ration::default();
        ration.close(Timestamp::from_millis(900));
        ration.close(Timestamp::from_millis(100));
        assert_eq!([899, 900].map(|now| ration.is_closed(Timestamp::from_millis(now))), [true, false]);
    }
}
