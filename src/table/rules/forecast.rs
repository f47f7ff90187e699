//! Forecasts for a caller that waits behind others.

use crate::bucket::{CountKind, Decision, Depletion, Timestamp, Window};

use super::Terms;

impl Terms<'_> {
    /// Like [`Terms::peek`], if other callers first get `ahead` permits.
    pub fn peek_behind(&self, ahead: u64, cost: u64, now: Timestamp) -> Decision {
        if ahead == 0 || self.imposed.is_some() || self.is_shadow() {
            return self.peek(cost, || now);
        }
        self.peek_at(Depletion::of(&self.table.peek(&self.meter, self.digest, cost, now)), ahead, cost, now)
    }

    /// Like [`Terms::peek_behind`], for a bucket with this depletion.
    pub fn peek_at(&self, depletion: Depletion, ahead: u64, cost: u64, now: Timestamp) -> Decision {
        let gcra = self.table.effective_meter(&self.meter, self.digest, now).gcra;
        let decision = self.describe(gcra.peek_behind(depletion, ahead, cost, now), || now);
        let Some((window, wait)) = self.window.and_then(|window| window.id.kind()).zip(decision.retry_after) else {
            return decision;
        };
        let remaining = match self.kind() {
            CountKind::Bucket | CountKind::Window(_) => gcra.peek_behind(depletion, 0, 0, now).remaining,
            // The wait in a sliding window already covers one whole quota.
            CountKind::Segment(_) => decision.limit,
        };
        let further = ahead.saturating_add(cost).saturating_sub(remaining + 1) / decision.limit.max(1);
        // Days and months differ in length, and the forecast must not be too long.
        let period = self.quota().period();
        let shortest = if window < Window::Day { period } else { period / 10 * 9 };
        let later = shortest.saturating_mul(further.try_into().unwrap_or(u32::MAX));
        Decision { retry_after: Some(wait.saturating_add(later)), ..decision }
    }
}
