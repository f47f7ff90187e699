//! The last answers of Redis for a scope's windows. They refuse floods, and an outage continues from them.
//!
//! They are counts, not decisions, so a higher limit applies at once.

use std::{collections::HashMap, fmt, mem, time::Duration};

use crate::{
    bucket::{Decision, Timestamp},
    crdt::Digest,
    rate_limiter::Op,
};

/// How long a count suffices to refuse requests.
const FRESH: Duration = Duration::from_millis(200);
/// The age up to which it still does so while one call fetches a newer count.
const MAX_AGE: Duration = Duration::from_millis(900);
/// The size of each generation. Both take less than 10 MiB, also while one grows.
const GENERATION: usize = 50_000;
/// The most refusals of sliding logs and token buckets. If a further one does not fit, all are dropped.
const MAX_REFUSALS: usize = 1_024;

/// The key space in Redis, and the digest of a key in its window.
pub(super) type CountId = (u64, Digest);

#[derive(Clone, Copy)]
pub(super) struct LastCount {
    used: u64,
    /// The local count that `used` includes.
    local: u64,
    asked: Timestamp,
    fresh_until: Timestamp,
}

/// What a caller does if no fresh count refuses its request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Otherwise {
    /// The count is renewed for the other callers meanwhile.
    AsksRedis,
    Returns,
}

/// Holds at least the last [`GENERATION`] counts.
#[derive(Default)]
pub(super) struct LastCounts {
    newer: HashMap<CountId, LastCount>,
    older: HashMap<CountId, LastCount>,
    /// The wait in a sliding log or a token bucket follows from no count. So this has the last refusal, and its cost.
    refusals: HashMap<CountId, (Decision, u64, LastCount)>,
}

impl LastCount {
    pub(super) fn new(used: u64, local: u64, asked: Timestamp, now: Timestamp) -> Self {
        let mut count = Self { used, local, asked, fresh_until: now };
        count.renew(now);
        count
    }

    /// Returns the used permits, with what the nodes have counted since.
    pub(super) fn used(&self, local: u64) -> u64 {
        (self.used + local).saturating_sub(self.local)
    }

    /// Returns whether Redis had a key for this count. No call deletes that key, not even a reset.
    pub(super) fn was_stored(&self) -> bool {
        self.used > 0
    }

    pub(super) fn is_fresh(&self, now: Timestamp) -> bool {
        now < self.fresh_until
    }

    /// Lets the count refuse further requests, so that only one caller of a flood asks Redis.
    pub(super) fn renew(&mut self, now: Timestamp) {
        self.fresh_until = now.saturating_add(FRESH).min(self.asked.saturating_add(MAX_AGE));
    }
}

impl LastCounts {
    pub(super) fn get(&mut self, id: CountId) -> Option<&mut LastCount> {
        self.newer.get_mut(&id).or_else(|| self.older.get_mut(&id))
    }

    pub(super) fn record_refusal(&mut self, id: CountId, (op, cost): (Op, u64), decision: Decision, now: Timestamp) {
        self.refusals.remove(&id);
        if !decision.allowed && matches!(op, Op::Decide { .. } | Op::Peek) {
            if self.refusals.len() >= MAX_REFUSALS {
                self.refusals.clear();
            }
            self.refusals.insert(id, (decision, cost, LastCount::new(0, 0, now, now)));
        }
    }

    /// Returns the last refusal under this limit, if its wait has not passed, and its request cost no more.
    pub(super) fn predict_refusal(&self, id: CountId, cost: u64, limit: u64, now: Timestamp) -> Option<Decision> {
        let (refusal, refused_cost, last) = self.refusals.get(&id)?;
        let is_waiting = refusal.retry_after.is_none_or(|wait| now.saturating_since(last.asked) < wait);
        (is_waiting && cost >= *refused_cost && limit == refusal.limit).then_some(*refusal)
    }

    /// Returns a sliding log's fresh refusal of a request with this cost and limit.
    pub(super) fn repeat_refusal(
        &mut self,
        id: CountId,
        request: [u64; 2],
        otherwise: Otherwise,
        now: Timestamp,
    ) -> Option<Decision> {
        let (refusal, _, last) =
            self.refusals.get_mut(&id).filter(|(refusal, cost, _)| [*cost, refusal.limit] == request)?;
        let age = now.saturating_since(last.asked);
        let is_fresh = last.is_fresh(now);
        if !is_fresh && otherwise == Otherwise::AsksRedis {
            last.renew(now);
        }
        let retry_after = refusal.retry_after.map(|wait| wait.saturating_sub(age));
        let reset_after = refusal.reset_after.saturating_sub(age);
        (is_fresh && retry_after != Some(Duration::ZERO)).then_some(Decision { retry_after, reset_after, ..*refusal })
    }

    /// Keeps the answer to the later call. A refund takes two round trips, so it ends after calls that began later.
    pub(super) fn record(&mut self, id: CountId, count: LastCount, is_refund: bool) {
        let known = self.newer.entry(id).or_insert(count);
        if is_refund || known.asked <= count.asked {
            *known = count;
        }
        if self.newer.len() >= GENERATION {
            mem::swap(&mut self.newer, &mut self.older);
            self.newer.clear();
        }
    }
}

impl fmt::Debug for LastCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LastCounts").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(key: u64) -> CountId {
        (0, Digest::from_words(key, 0))
    }

    fn at(millis: u64) -> Timestamp {
        Timestamp::from_nanos(millis * 1_000_000)
    }

    #[test]
    fn last_50_000_counts_fit_into_10_mib() {
        let mut counts = LastCounts::default();
        (0..150_000).for_each(|key| counts.record(id(key), LastCount::new(key, 0, at(0), at(0)), false));
        // A map leaves an eighth of its slots empty, and keeps its former half while it grows.
        let slots = (counts.newer.capacity() * 3 / 2 + counts.older.capacity()) * 8 / 7;
        assert!(slots * (size_of::<(CountId, LastCount)>() + 1) < 10 << 20, "{slots}");
        assert!((100_000..150_000).all(|key| counts.get(id(key)).is_some_and(|count| count.used(0) == key)));
    }

    #[test]
    fn only_a_refund_replaces_the_answer_to_a_later_call() {
        let mut counts = LastCounts::default();
        for (used, asked, is_refund, kept) in [(7, 2, false, 7), (6, 1, false, 7), (0, 1, true, 0)] {
            counts.record(id(1), LastCount::new(used, 0, at(asked), at(3)), is_refund);
            assert_eq!(counts.get(id(1)).map(|count| count.used(0)), Some(kept));
        }
    }

    #[test]
    fn refusal_is_predicted_for_its_limit_until_its_wait_ends() {
        let mut counts = LastCounts::default();
        let wait = Duration::from_secs(5);
        counts.record_refusal(id(1), (Op::Peek, 2), Decision::refuse(9, 1, wait, Some(wait)), at(0));
        let is_predicted = |(cost, limit, now)| counts.predict_refusal(id(1), cost, limit, at(now)).is_some();
        let cases = [(2, 9, 4_999), (3, 9, 0), (1, 9, 0), (2, 10, 0), (2, 9, 5_000)];
        assert_eq!(cases.map(is_predicted), [true, true, false, false, false]);
    }

    #[test]
    fn renewed_count_refuses_for_less_than_a_second() {
        let mut count = LastCount::new(1, 0, at(0), at(0));
        count.renew(at(850));
        assert!(count.is_fresh(at(899)) && !count.is_fresh(at(900)));
    }
}
